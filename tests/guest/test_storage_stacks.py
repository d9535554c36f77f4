"""The recipe for NVMe firmware and the commands of `doctor`, on a root mirror and with Debian's storage tools."""

import re
import shlex
from pathlib import Path

import pytest

from .storage.bed import DATA, PLAIN, SWITCHED, run_doctor_until

pytestmark = pytest.mark.timeout(1500)
RECIPE = (Path(__file__).parents[2] / "docs/holds.md").read_text().partition("## Activate NVMe")[2].partition("## ")[0]
WRITE = "dd if=/dev/zero of=/data bs=4k count=1 conv=notrunc,fsync status=none"
MOUNT = "mkfs.ext4 -qF {0} && mkdir -p /srv/data && mount {0} /srv/data"
LUKS = "cryptsetup -q --key-file /etc/machine-id"
# The commands that build a stack on $D, and those with which its operator stops it if `doctor` names none.
STACKS = {
    "plain": (MOUNT.format("$D"), None),
    "odd path": ('P=$(printf \'/srv/a\\r\\377\'); mkfs.ext4 -qF $D && mkdir "$P" && mount $D "$P"', None),
    "lvm": (
        (
            "vgcreate -y --setautoactivation n vg $D && lvcreate -y -L 32M -n data vg && "
            f"{MOUNT.format('/dev/mapper/vg-data')}"
        ),
        "umount /srv/data; dmsetup remove --retry vg-data",
    ),
    "luks": (
        f"{LUKS} luksFormat --type luks1 --pbkdf-force-iterations 1000 $D && {LUKS} open $D safe && "
        + MOUNT.format("/dev/mapper/safe"),
        "umount /srv/data; cryptsetup close safe",
    ),
    "raid0": (
        f"mdadm --create /dev/md1 --run --force -l 0 -n 1 $D && {MOUNT.format('/dev/md1')}",
        "umount /srv/data; mdadm --stop /dev/md1",
    ),
    "raid1": (
        (
            "truncate -s 64M /run/half && mdadm --create /dev/md2 --run --assume-clean -l 1 -n 2 $D "
            f"$(losetup -f --show /run/half) && {MOUNT.format('/dev/md2')} && "
            "echo 60000 > /sys/block/${D##*/}/queue/io_timeout"  # or md fails the member before `doctor` has run
        ),
        None,
    ),
}


class TestStacks:
    OPTIONS = {"members": (PLAIN, SWITCHED), "modules": ("dm_crypt", "xts", "ecb", "raid0", "loop", "algif_skcipher")}  # noqa: RUF012

    @pytest.fixture(scope="class", autouse=True)
    @classmethod
    def without_monitor(cls, system):
        system.run("systemctl mask --runtime holdfast-monitor")  # it only costs emulated CPU time

    def test_the_recipe_updates_each_member_of_the_root_mirror(self, system):
        system.protect()
        writer = system.guest.start(f"exec nsenter -t 1 -m sh -ec 'until [ -e /dev/stop ]; do {WRITE}; sleep 1; done'")
        for bay in (PLAIN, SWITCHED):
            disk, device = Path(system.find_disk(bay)).name, system.guest.inode(bay.function)
            code, refusal = system.attempt(f"holdfast hold {disk} --drivers keep --wait 60 -- true")
            assert (code, "--override" in refusal, "reboot" in refusal) == (3, False, True), refusal
            tool = shlex.join(
                (
                    "sh",
                    "-c",
                    system.links.command("swap", bay.port) + "; " + system.links.command("drop 2000", bay.port),
                )
            )
            commands = re.findall(r"(?:`|\$ )((?:mdadm|holdfast) [^`\n]*)", RECIPE)
            outputs = [
                system.run(command.replace("nvme3n1", disk).replace("nvme subsystem-reset /dev/nvme3", tool))
                for command in commands
            ]
            assert (f"{bay.function} kept" in outputs[1], system.guest.inode(bay.function)) == (True, device), outputs
            system.guest.eventually(lambda: "[UU]" in system.guest.run("cat /proc/mdstat"), "the resync")
        system.run("touch /dev/stop")
        assert writer.wait() == (0, "")
        assert "I/O error" not in system.guest.dmesg()

    @pytest.mark.parametrize("stack", STACKS)
    def test_the_command_for_a_dead_drive_runs_to_its_end(self, system, stack):
        system.protect()
        build, stop = STACKS[stack]
        system.run(
            f"D={system.find_disk(DATA)}; wipefs -aq $D; echo 4000 > /sys/block/${{D##*/}}/queue/io_timeout; "
            f"{build} && sync && udevadm settle"
        )
        system.links.act("silent 1", DATA.port)
        output = run_doctor_until(system, "it is in use")
        command = re.search("it is in use[^`]*`([^`]*)`", output)[1]
        print(stack, command)  # noqa: T201
        assert ("&&" in command) == (stop is None), output
        system.run(f"{stop or ':'}; {command}")
        system.rejoin(DATA)

    def test_a_member_that_an_override_has_cost_its_driver_is_enumerated_again(self, system):
        system.protect()
        device = system.guest.inode(SWITCHED.function)
        tool = shlex.quote(f"{system.links.command('drop 2000', SWITCHED.port)}; {WRITE}")
        hold = f"holdfast hold {SWITCHED.function} --drivers keep --override / --wait 60"
        assert "root file system" in " ".join(system.run(f"{hold} --dry-run").split())
        code, output = system.attempt(f"{hold} -- sh -c {tool}")
        assert (code, "root file system" in output) == (6, True), output
        assert system.guest.inode(SWITCHED.function) not in {None, device}
        system.rejoin(SWITCHED)
