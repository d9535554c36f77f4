"""The guest's initramfs, which loads the modules, assembles the root filesystem and starts the guest agent."""

import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Final

from .kernels import Kernel
from .packages import Suite

# Modules for the root filesystem and the agent, then those that udev would load for the tests' cards and filesystems.
_ROOT_MODULES: Final = ("virtio_pci", "virtio_console", "9pnet_virtio", "9p", "overlay")
_DRIVER_MODULES: Final = ("virtio_net", "e1000e", "nvme", "aer_inject", "crc32c_generic", "ext4", "dm_mod", "raid1")
_VFIO_MODULES: Final = ("vfio_pci", "vfio_iommu_type1")
_TOOLS_SUITE: Final = "bookworm"
_INIT: Final = """#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t proc none /proc
mount -t sysfs none /sys
mount -t devtmpfs none /dev
for module in /modules/*; do insmod $module; done
mount -t 9p -o ro,trans=virtio,version=9p2000.L,msize=512000,cache=loose root /lower
mount -t tmpfs none /upper
mkdir /upper/files /upper/work
mount -t overlay -o lowerdir=/lower,upperdir=/upper/files,workdir=/upper/work none /new
# system=DIRECTORY selects another distribution (roots.py). The checkout and the tests' files stay visible.
for directory in ${system:+usr etc var}; do
    mkdir /upper/$directory /upper/$directory.work
    layers=lowerdir=/lower$system/$directory,upperdir=/upper/$directory,workdir=/upper/$directory.work
    mount -t overlay -o $layers none /new/$directory
done
for directory in proc sys dev; do mount --move /$directory /new/$directory; done
mount -t tmpfs none /new/run
mount -t tmpfs none /new/dev/shm -o mode=1777 2>/dev/null
mount -t debugfs none /new/sys/kernel/debug
mount -t tracefs none /new/sys/kernel/tracing
mount -t securityfs none /new/sys/kernel/security
ifconfig lo 127.0.0.1 up
ifconfig eth0 10.0.2.15 netmask 255.255.255.0 up
cp /bin/qemu-ga /bin/busybox /new/run/
[ -z "$system" ] || cp /new/usr/sbin/qemu-ga /new/run/  # it matches that system's libraries
agent='/run/qemu-ga --method virtio-serial --path /dev/vport0p1 --statedir /run'
if [ "$boot" = systemd ]; then
    rm -f /new/.dockerenv  # the root may come from a container, but the guest is not one
    mkdir -p /new/run/systemd/system
    ln -s /dev/null /new/run/systemd/system/systemd-tmpfiles-setup.service  # it would empty /tmp file by file
    ln -s /dev/null /new/run/systemd/system/tmp.mount  # on Debian 13 it would hide the tests' files
    unit=/new/run/systemd/system/agent.service
    printf '[Unit]\nDefaultDependencies=no\nAfter=basic.target\n[Service]\nExecStart=%s\n' "$agent" > $unit
    exec switch_root /new /lib/systemd/systemd --unit=agent.service
fi
if [ "$boot" = drives ]; then  # the test assembles another root, and then writes the script that starts it
    wait='until [ -s /run/next-init ]; do sleep 1; done'
    exec switch_root /new /bin/sh -c "unshare -m $agent & $wait; . /run/next-init"
fi
exec switch_root /new /bin/sh -c "$agent; echo the agent ended"
"""


def build(kernel: Kernel, target: Path, further_modules: tuple[str, ...] = ()) -> None:
    """Write the initramfs archive. Raises UnavailableError."""
    tools = Suite(_TOOLS_SUITE)
    busybox = tools.unpack("busybox-static") / "bin/busybox"
    agent = tools.unpack("qemu-guest-agent") / "usr/sbin/qemu-ga"
    with tempfile.TemporaryDirectory() as name:
        root = Path(name)
        for directory in ("bin", "modules", "proc", "sys", "dev", "lower", "upper", "new"):
            (root / directory).mkdir()
        shutil.copy(busybox, root / "bin")
        shutil.copy(agent, root / "bin")
        for number, (module, content) in enumerate(
            kernel.modules(*_ROOT_MODULES, *_DRIVER_MODULES, *_VFIO_MODULES, *further_modules).items()
        ):
            (root / "modules" / f"{number:02}-{module}.ko").write_bytes(content)
        (root / "init").write_text(_INIT)
        (root / "init").chmod(0o755)
        files = "\n".join(str(file.relative_to(root)) for file in sorted(root.rglob("*")))
        with target.open("wb") as archive:
            subprocess.run(
                [busybox, "cpio", "-o", "-H", "newc"],
                cwd=root,
                input=files.encode(),
                stdout=archive,
                stderr=subprocess.DEVNULL,
                check=True,
            )
