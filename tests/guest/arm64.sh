#!/bin/sh
# arm64.sh PACKAGE: in the working directory, boot Debian's arm64 kernel with one hotplug bay, and run the package in it.
# The console goes to stdout. The guest has neither systemd nor DPC.
set -e
mkdir -p lists/partial archives/partial
options="-o APT::Architecture=arm64 -o APT::Architectures=arm64 -o Dir::State::status=/dev/null"
options="$options -o Dir::State::Lists=$PWD/lists -o Dir::Cache=$PWD -o APT::Sandbox::User="
apt-get -qq $options update
apt-get -qq $options download "$(apt-cache $options depends linux-image-arm64 | sed -n 's/.*Depends: //p')"
apt-get -qq $options -y -d --no-install-recommends install busybox-static libgcc-s1 dash coreutils
dpkg -x linux-image*.deb kernel
for archive in archives/*.deb "$1"; do dpkg -x "$archive" root; done
modules="crct10dif_common crct10dif_generic crc-t10dif crc64 crc64_rocksoft_generic crc64-rocksoft t10-pi nvme-core nvme"
for module in $modules; do find kernel -name "$module.ko" -exec cp {} root \;; done
cat > root/init <<INIT
#!/bin/busybox sh
/bin/busybox mkdir -p /b /proc /sys /dev /run /tmp /root /var/lib; /bin/busybox --install -s /b
export PATH=/usr/bin:/bin:/b HOME=/root
mount -t proc none /proc; mount -t sysfs none /sys; mount -t devtmpfs none /dev; mount -t tracefs none /sys/kernel/tracing
for directory in /run /tmp /var/lib /root; do mount -t tmpfs -o size=8G none \$directory; done
echo root:x:0:0::/root:/bin/sh > /etc/passwd; hostname arm; ifconfig lo 127.0.0.1 up
for module in $modules; do insmod /\$module.ko; done
HOLDFAST_OVERRIDE=all=drive holdfast up --real --mode protect > /tmp/up.log 2>&1 &
while [ -e /sys/bus/pci_express/drivers/pciehp/*:pcie004 ] && kill -0 \$!; do sleep 1; done
uname -mr; cat /sys/kernel/tracing/kprobe_events; grep -v "will retry" /tmp/up.log | tail -n 60
grep VmLck /proc/\$(cut -d ' ' -f 1 /run/holdfast/watchdog.status)/status
holdfast doctor | cat
holdfast reset nvme0n1 --method bus --yes; echo "reset exits with \$?"
holdfast hold 01:00.0 --drivers unbind -- true; echo "hold exits with \$?"
poweroff -f
INIT
chmod +x root/init
(cd root; find . | cpio -o -H newc) > initramfs
truncate -s 64M disk
exec qemu-system-aarch64 -machine virt,gic-version=3 -cpu cortex-a72 -smp 2 -m 2048 -nodefaults -display none -no-reboot \
    -serial stdio -kernel kernel/boot/vmlinuz* -initrd initramfs -append 'console=ttyAMA0 loglevel=2 panic=-1' \
    -device pcie-root-port,id=bay,chassis=1,slot=1 -drive if=none,id=disk,format=raw,file=disk -device nvme,bus=bay,drive=disk,serial=a
