"""Minimal Debian systems that a guest can run instead of this machine's. They are built once, in the cache."""

import hashlib
import os
import shutil
import subprocess
from pathlib import Path
from typing import Final

from .packages import CACHE, UnavailableError, find_mirror, locked

# What a server has, and what the tests use.
_PACKAGES: Final = ("init-system-helpers", "pciutils", "procps", "iproute2", "e2fsprogs", "qemu-guest-agent")
# The suites and the further packages of each system. Only the previous release needs python3. The glibc of Debian 11 is
# too old for the packages, so only its systemd is used.
_SYSTEMS: Final = {
    "debian-12": (("bookworm",), ("systemd", "python3")),
    "debian-13": (("trixie",), ("systemd", "python3")),
    "storage": (
        ("bookworm",),
        ("systemd", "udev", "dbus", "kmod", "mdadm", "lvm2", "cryptsetup-bin", "btrfs-progs", "xfsprogs", "nvme-cli"),
    ),
    "systemd-247": (("bookworm", "bullseye"), ("systemd/bullseye", "libsystemd0/bullseye", "rpm", "python3")),
}


def build_root(system: str) -> Path:
    """Return the root directory of a system. Raises UnavailableError."""
    suites, further = _SYSTEMS[system]
    packages = ",".join((*_PACKAGES, *further))
    root = CACHE / "roots" / f"{system}-{hashlib.sha256(packages.encode()).hexdigest()[:8]}"
    with locked(root.with_suffix(".lock")):
        if not root.exists():
            if shutil.which("mmdebstrap") is None or os.geteuid() != 0:
                raise UnavailableError(f"building the root of {system} needs mmdebstrap, and root")
            partial = root.with_suffix(".partial")
            shutil.rmtree(partial, ignore_errors=True)
            sources = (f"deb {find_mirror()} {suite} main" for suite in suites)
            options = ("--variant=apt", f"--include={packages}", '--aptopt=APT::Get::allow-downgrades "true"')
            # Without the mounts of /dev, /proc and /sys, an interrupted build leaves only files.
            subprocess.run(["mmdebstrap", *options, "--skip=chroot/mount", suites[0], partial, *sources], check=True)
            partial.rename(root)
    return root
