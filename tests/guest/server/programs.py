"""Debian's udevd, mdadm and kexec for the guest. They are unpacked, so this machine need not have them installed."""

from pathlib import Path
from typing import Final

from tests.guest.guest import Guest
from tests.guest.packages import Suite

_SUITE: Final = "bookworm"
# The other rules run programs for every device, which takes minutes on an emulated CPU.
_NAMING_RULES: Final = ("75-net-description.rules", "80-net-setup-link.rules")


def start_udevd(guest: Guest) -> None:
    """Install udevadm in the guest and start udevd, with the rules that name interfaces and any in /run/udev."""
    package = Suite(_SUITE).unpack("udev")
    rules = " ".join(f"{package}/lib/udev/rules.d/{name}" for name in _NAMING_RULES)
    guest.run(
        "set -e; mkdir -p /lib/udev/rules.d /etc/udev/rules.d /lib/systemd/network; "
        "mount -t tmpfs none /lib/udev/rules.d; mount -t tmpfs none /etc/udev/rules.d; "
        f"cp {rules} /lib/udev/rules.d; cp {package}/lib/systemd/network/99-default.link /lib/systemd/network; "
        f"ln -sf {package}/bin/udevadm /usr/bin/udevadm; ln -sf {package}/bin/udevadm /run/systemd-udevd; "
        "/run/systemd-udevd --daemon > /run/udevd.log 2>&1"
    )


def mdadm_command() -> str:
    """Return the shell command for mdadm. It must not wait for udev, which has no rules for arrays here."""
    return f"MDADM_NO_UDEV=1 {Suite(_SUITE).unpack('mdadm')}/sbin/mdadm"


def load_kexec_kernel(guest: Guest, image: Path, initramfs: Path) -> str:
    """Load a kernel with the current command line, and return the shell command that starts it."""
    suite = Suite(_SUITE)
    packages = ["kexec-tools"]
    for package in packages:  # the list grows: Debian links kexec against Xen's libraries, which need each other
        packages += [name for name in suite.depends(package) if name.startswith("libxen") and name not in packages]
    path = ":".join(f"{suite.unpack(name)}/usr/lib/x86_64-linux-gnu" for name in packages[1:])
    kexec = f"LD_LIBRARY_PATH={path} {suite.unpack('kexec-tools')}/sbin/kexec"
    guest.run(f"{kexec} --load {image} --initrd={initramfs} --reuse-cmdline")
    return f"{kexec} --exec"
