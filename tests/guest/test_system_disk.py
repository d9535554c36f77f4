"""P11 in a guest that runs from its drives. `python -m tests.guest.storage` measures the stalls."""

import re
from pathlib import Path

import pytest

from .links import load_modules, set_parameters
from .storage.bed import DATA, PLAIN, PORTS, SWITCH, SWITCHED, run_doctor_until
from .storage.faults import fail_member

pytestmark = pytest.mark.timeout(1500)
WATCHDOG = "$(cut -d ' ' -f 1 /run/holdfast/watchdog.status)"


class TestMirror:
    OPTIONS = {}  # noqa: RUF012

    def test_p3_a_member_with_new_firmware_survives_a_recovery(self, system):
        system.links.act("swap", SWITCHED.port)
        result = system.probe(SWITCH, ("edr",), "warm", min_s=4, awaits_removal=False)
        assert (result["is_kept"], result["lost_writes"]) == (True, 0)
        system.guest.eventually(lambda: "new firmware" in system.run("journalctl -u holdfast@hotplug"), "the record")
        assert "[UUU]" in system.guest.run("cat /proc/mdstat")

    def test_p4_a_drive_that_is_swapped_during_its_recovery_loses_the_old_driver(self, system):
        set_parameters(system.guest, "slow_nvme", detected_ms=2000)
        result = system.probe(PLAIN, ("edr", "pull", "swap"), "warm")
        set_parameters(system.guest, "slow_nvme", detected_ms=0)
        assert not result["is_kept"]
        system.rejoin(PLAIN)

    def test_p11_a_failed_drive_is_removed_while_the_root_device_is_suspended(self, system):
        result = system.probe(DATA, ("drop 100",), "dropped", suspended_s=0)
        assert (result["is_kept"], result["watchdog_faults"], result["lost_writes"]) == (False, 0, 0)
        assert 0 < result["locked_mb"] <= 40
        system.rejoin(DATA)

    def test_p11_the_mirror_continues_after_a_member_has_died_under_dpc(self, system):
        assert not fail_member(system, "dead-under-dpc", "dropped")["is_kept"]

    def test_a_killed_watchdog_is_replaced_and_needs_its_files_no_longer(self, system):
        system.wait_for_protection()
        old = system.run(f"echo {WATCHDOG}; kill -9 {WATCHDOG}")
        system.run(f'until [ -s /run/holdfast/watchdog.status ] && [ "{WATCHDOG}" != {old} ]; do sleep 1; done')
        system.run("mv /usr/lib/holdfast /usr/lib/replaced")
        result = system.probe(DATA, ("drop 100",), "dropped", suspended_s=0)
        system.run("mv /usr/lib/replaced /usr/lib/holdfast")
        assert not result["is_kept"]
        system.rejoin(DATA)

    @pytest.mark.parametrize(
        "command", ["reset {} --method bus --yes --override /", "hold {} --drivers unbind --override / -- true"]
    )
    def test_a_member_can_be_taken_away_with_an_override(self, system, command):
        system.protect()
        system.run(f"holdfast {command.format(PLAIN.function)}")
        system.rejoin(PLAIN)

    def test_a_failed_member_is_revived_and_added_again_as_printed(self, system):
        system.protect()
        system.links.act("stuck 1", PLAIN.port)
        system.run(
            "dd if=/dev/zero of=/data bs=1M count=1 conv=fsync; "
            "until grep -q '\\[3/2\\]' /proc/mdstat; do sleep 1; done"
        )
        output = run_doctor_until(system, "devices of")
        for start in ("devices of", "next:"):
            print(output)  # noqa: T201
            command = re.search(f"{start}[^`]*`([^`]*)`", output)[1]
            assert "--override" not in command
            output = system.run(command)
        system.guest.eventually(lambda: "[UUU]" in system.guest.run("cat /proc/mdstat"), "the resync")

    def test_a_working_member_leaves_its_array_for_a_reset_as_printed(self, system):
        system.protect()
        refusal = system.attempt(f"holdfast reset {PLAIN.function} --method bus --yes")[1]
        assert "--override" not in refusal
        system.run(re.search("`(mdadm [^`]*)`", refusal)[1])
        output = system.run(f"holdfast reset {PLAIN.function} --method bus --yes")
        system.run(re.search("`(mdadm [^`]*)`", output)[1])
        system.guest.eventually(lambda: "[UUU]" in system.guest.run("cat /proc/mdstat"), "the resync")

    def test_a_member_is_replaced_with_the_commands_of_the_manual(self, system):
        system.protect()
        steps = (Path(__file__).parents[2] / "docs/replace-a-drive.md").read_text().partition("\n1. ")[2]
        commands = re.findall("`((?:holdfast (?:status|power)|mdadm) [^`]*)`", steps.partition("If you pull")[0])
        disk, outputs = system.find_disk(SWITCHED), []
        for command in commands:
            if "power on" in command:
                system.links.act("pull", SWITCHED.port)
                system.links.act("swap", SWITCHED.port)
            outputs.append(system.run(command.replace("PORT", SWITCHED.port).replace("nvme3n1", Path(disk).name)))
            if "power on" in command:
                system.wait_for_protection()
                disk = system.find_disk(SWITCHED)
        expected = (SWITCHED.port, "removed", SWITCHED.function, "is off", "is on", "(nvme", "added")
        assert all(words in output for words, output in zip(expected, outputs, strict=True)), outputs
        run_doctor_until(system, r"health +ok +healthy")
        system.guest.eventually(lambda: "[UUU]" in system.guest.run("cat /proc/mdstat"), "the resync")

    def test_a_member_can_be_switched_off_and_on(self, system):
        system.protect()
        system.run(f"holdfast power off {SWITCHED.port} --yes; sync")
        system.guest.eventually(lambda: system.guest.inode(SWITCHED.function) is None, "the removal")
        system.run(f"holdfast power on {SWITCHED.port}")
        system.rejoin(SWITCHED)

    def test_a_reset_that_is_requested_during_a_recovery_hangs_nothing(self, system):
        system.protect()
        set_parameters(system.guest, "slow_nvme", detected_ms=30_000)
        system.links.act("ghes", DATA.port)
        system.attempt(f"holdfast reset {DATA.function} --method kernel --yes --wait 90")
        set_parameters(system.guest, "slow_nvme", detected_ms=0)
        system.run(f"dd if={system.find_disk(DATA)} of=/dev/null count=1 iflag=direct")

    def test_a_stalled_disk_costs_no_other_slot_its_card(self, system):
        assert system.probe_recovery(DATA, 6, "dropped", suspended_s=5)["is_kept"]

    def test_only_a_drive_that_was_swapped_during_a_suspend_is_replaced(self, system):
        system.wait_for_protection()
        guest, swap = (
            system.guest,
            ",".join(system.links.control_line(action, DATA.port) for action in ("pull", "swap")),
        )
        load_modules(guest, system.kernel, "while_asleep")
        before = guest.inode(PLAIN.function), guest.inode(DATA.function)
        # The guest agent's 9p root may not survive, so the result goes to the console.
        script = f"""exec > /dev/ttyS0 2>&1; printf '{swap}' > /sys/module/while_asleep/parameters/actions
            echo platform > /sys/power/pm_test; echo freeze > /sys/power/state; cd /sys/bus/pci/devices
            while [ "$(stat -c %i {DATA.function}/)" = {before[1]} ]; do sleep 0.1; done; echo replaced > /dev/kmsg
            sleep 10; dmesg | grep 'suspend exit\\|replaced'
            echo "finished with $(stat -c %i {PLAIN.function}/) as inode" """
        guest.start('exec nsenter -t 1 -m sh -c "$C"', C=script)
        guest.eventually(lambda: "as inode" in guest.console_log(), "the resume")
        assert f"finished with {before[0]} as" in guest.console_log()


class TestSingleDrive:
    OPTIONS = {"members": (PLAIN,), "parameters": "systemd.unified_cgroup_hierarchy=0"}  # noqa: RUF012

    @pytest.mark.parametrize("seconds", [6, 15])
    def test_p3_the_drive_survives_a_slow_recovery(self, system, seconds):
        system.protect()
        result = system.probe_recovery(PLAIN, seconds, "dropped")
        assert (result["is_kept"], result["lost_writes"]) == (True, 0)

    def test_no_override_unbinds_its_driver(self, system):
        system.protect()
        code, output = system.attempt(f"holdfast reset {PLAIN.function} --method bus --yes --override / --wait 60")
        assert (code, "No override allows that" in output) == (3, True), output

    def test_p11_holds_with_a_read_only_root_and_pciehp_gets_every_slot_if_the_drive_is_lost(self, system):
        system.protect()
        guest = system.guest
        guest.run("echo u > /proc/sysrq-trigger")
        system.links.act("stuck 3", PLAIN.port)
        guest.eventually(lambda: guest.inode(PLAIN.function) is None, "the removal")
        guest.eventually(lambda: guest.pciehp_ports() == {*PORTS}, "pciehp on all slots")
