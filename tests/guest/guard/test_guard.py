"""Mode guard: the kernel drives the ports, and Holdfast takes one over for the duration of a reset."""

import json
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import pytest

from holdfast.shared.base.errors import ExitCode
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.requests import Cause
from tests.guest.guest import Guest, config_diff
from tests.guest.hangs import wait_for_pciehp
from tests.guest.holdfast import Holdfast
from tests.guest.kernels import Kernel
from tests.guest.links import LinkPorts
from tests.guest.packages import Suite
from tests.guest.slots import CARD_1, CARD_2, HOTPLUG_1, SLOT_1, SLOT_2, reset_with_setpci
from tests.guest.switches import (
    ON_CARD,
    WITH_BAY,
    Switch,
    bring_link_up,
    read_masked_registers,
    take_link_down,
)

pytestmark = pytest.mark.timeout(900)  # the first to run fetches the kernel
HOTPLUG_2: Final = f"{SLOT_2}:pcie004"
MALFORMED_TLP: Final = 0x40000
DISK_SIZE: Final = 64 << 20


def test_p3_a_hold_keeps_the_device_that_a_firmware_tool_resets(guest: Guest, holdfast: Holdfast) -> None:
    device, config = guest.inode(CARD_1), guest.config(CARD_1)

    with holdfast.hold(SLOT_1, "--drivers", "unbind") as hold:
        assert guest.service_driver(HOTPLUG_1) is None
        reset_with_setpci(guest, SLOT_1)
        assert guest.config(CARD_1) != config

    assert hold.code == 0, hold.output
    assert guest.inode(CARD_1) == device
    assert config_diff(config, guest.config(CARD_1)) == {}
    assert guest.driver(CARD_1) == "e1000e"
    assert guest.service_driver(HOTPLUG_1) == "pciehp"


def test_p4_card_inserted_or_pulled_during_a_hold_is_handled_after_it(guest: Guest, holdfast: Holdfast) -> None:
    with holdfast.hold(SLOT_2, "--drivers", "unbind"):
        guest.plug(SLOT_2)
        assert CARD_2 not in guest.functions()
    guest.eventually(lambda: guest.driver(CARD_2) == "e1000e", "the new card's driver")

    with holdfast.hold(SLOT_2, "--drivers", "unbind"):
        guest.pull(SLOT_2)
        assert CARD_2 in guest.functions()
    guest.eventually(lambda: CARD_2 not in guest.functions(), "the card's removal")
    guest.plug(SLOT_2, "virtio-rng-pci")
    guest.eventually(lambda: guest.driver(CARD_2) == "virtio-pci", "the next card's driver")
    guest.eject(SLOT_2)


def list_doctor_masks(holdfast: Holdfast) -> list[str]:
    """Return the names of the checks that `doctor` prints for single masks."""
    _, output = holdfast.run("doctor", "--json")  # its exit code also covers other checks
    names = (json.loads(line)["name"] for line in output.splitlines() if line.startswith("{"))
    return [name for name in names if name.startswith("mask of")]


# It must precede the tests that use aer_inject, whose config accessors fail on a bus that is added afterwards.
@pytest.mark.parametrize(
    ("switch", "returns_during_hold"),
    [
        pytest.param(ON_CARD, False, id="on_card-returns_later"),
        pytest.param(ON_CARD, True, id="on_card-returns_during_hold"),
        pytest.param(WITH_BAY, False, id="with_bay-returns_later"),
        pytest.param(WITH_BAY, True, id="with_bay-returns_during_hold"),
    ],
)
def test_p2_no_mask_stays_after_the_link_above_a_switch_went_down(
    guest: Guest, links: LinkPorts, holdfast: Holdfast, switch: Switch, returns_during_hold: bool
) -> None:
    before = read_masked_registers(guest, switch)

    with holdfast.hold(switch.endpoint) as hold:
        masked = {key for key, value in read_masked_registers(guest, switch).items() if value != before[key]}
        take_link_down(guest, links, switch)
        if returns_during_hold:
            bring_link_up(guest, links, switch)
    if not returns_during_hold:
        reported = list_doctor_masks(holdfast)
        bring_link_up(guest, links, switch)
        assert reported == [f"mask of {switch.downstream}"]

    names = {"Command", "Bridge Control", "Device Control", "Uncorrectable Error Mask", "DPC Control"}
    if switch is WITH_BAY:
        names.add("Slot Control")
    assert masked == {(switch.downstream, name) for name in names}
    with suppress(AssertionError):  # the comparison below shows the difference
        guest.eventually(lambda: read_masked_registers(guest, switch) == before, "the original registers")
    assert read_masked_registers(guest, switch) == before
    guest.eventually(lambda: not list_doctor_masks(holdfast), "no pending mask")

    code, verdict = (ExitCode.OK, "rebound") if returns_during_hold else (ExitCode.ABSENT, "removed")
    assert hold.code == code, hold.output
    assert f"{switch.endpoint} {verdict}" in hold.output
    assert "kept" not in hold.output
    assert f"the link above the switch, at {switch.root}, was not held" in hold.output
    has_warned = f"the link above the switch {switch.upstream} is not held" in hold.output
    assert has_warned is (switch is ON_CARD), hold.output


def mdadm() -> str:
    return f"{Suite('bookworm').unpack('mdadm')}/sbin/mdadm"


def test_mounted_disk_or_volume_member_is_not_reset(guest: Guest, holdfast: Holdfast, tmp_path: Path) -> None:
    disk = tmp_path / "data"
    disk.write_bytes(bytes(DISK_SIZE))
    guest.plug_disk(SLOT_2, disk)
    guest.eventually(lambda: guest.driver(CARD_2) == "nvme", "the disk's driver")
    mirror = f"{mdadm()} --create /dev/md0 --run --force --level=1 --raid-devices=2 /dev/nvme0n1 missing"
    for setup, teardown, name in (
        (
            "mkfs.ext4 -q /dev/nvme0n1 && mkdir -p /run/data && mount /dev/nvme0n1 /run/data",
            "umount /run/data",
            "/run/data",
        ),
        (
            "dmsetup create --noudevsync part --table '0 8192 linear /dev/nvme0n1 0'",
            "dmsetup remove part",
            "volume part",
        ),
        (mirror, f"{mdadm()} --stop /dev/md0", "volume md0"),
    ):
        guest.run(setup)
        code, output = holdfast.run("hold", SLOT_2, "--drivers", "unbind", "--", "true")
        assert code == ExitCode.POLICY, output
        assert name in output
        guest.run(teardown)
    guest.eject(SLOT_2)


def test_p3_a_driver_without_reset_callbacks_is_rebound_by_either_method(guest: Guest, holdfast: Holdfast) -> None:
    device = guest.inode(CARD_1)
    for method in ("kernel", "bus"):
        code, output = holdfast.run("reset", CARD_1, "--method", method, "--yes")
        assert code == 0, output
        assert f"{CARD_1} rebound" in output
        assert guest.driver(CARD_1) == "e1000e"
    assert guest.inode(CARD_1) == device


def test_p10_kernel_recovery_during_a_hold_is_reported_as_inside_it(guest: Guest, holdfast: Holdfast) -> None:
    def kernel_recoveries() -> list[dict[str, Any]]:
        started = [
            event for event in holdfast.run_json("history", SLOT_1) if event["what"] == EventType.RECOVERY_STARTED
        ]
        return [event for event in started if event["data"].get("holder") == "kernel"]

    with holdfast.hold(SLOT_1, "--drivers", "keep") as hold:
        guest.inject_error(CARD_1, uncorrectable=MALFORMED_TLP)
        (started,) = guest.eventually(kernel_recoveries, "the kernel's recovery")

    assert hold.code == 0, hold.output
    assert started["data"]["inside"] in hold.output
    assert guest.driver(CARD_1) == "e1000e"


def test_p10_external_reset_during_a_hold_is_reported_as_inside_it(
    guest: Guest, holdfast: Holdfast, kernel: Kernel
) -> None:
    if tuple(map(int, kernel.version.split("."))) < (6, 13):  # not under the hold, which would outlast this test
        pytest.skip("not applicable: Linux 6.13 is the first to log a reset")

    def reset_events() -> list[dict[str, Any]]:
        return [event for event in holdfast.run_json("history", SLOT_1) if event["cause"] == Cause.USER_RESET]

    with holdfast.hold(SLOT_1, "--drivers", "keep") as hold:
        guest.run(f"echo 1 > /sys/bus/pci/devices/{CARD_1}/reset")
        started = guest.eventually(
            lambda: [event for event in reset_events() if event["service"] == "kernel"], "the reset"
        )[0]

    assert hold.code == 0, hold.output
    assert started["data"]["inside"] in hold.output


def test_p4_button_press_during_a_hold_powers_off_only_that_card_after_it(guest: Guest, holdfast: Holdfast) -> None:
    guest.plug(SLOT_2)
    guest.eventually(lambda: guest.driver(CARD_2) == "e1000e", "the card's driver")

    with holdfast.hold(SLOT_2, "--drivers", "unbind") as hold:
        guest.press_button(SLOT_2)

    assert hold.code == 0, hold.output
    assert "the attention button was pressed during the lease: slot 2 will be powered off" in hold.output
    guest.eventually(lambda: not guest.cards_in(SLOT_2), "the slot is switched off")
    assert CARD_2 not in guest.functions()
    guest.plug(SLOT_2)
    guest.eventually(lambda: guest.driver(CARD_2) == "e1000e", "the next card's driver")
    code, output = holdfast.run("hold", SLOT_2, "--drivers", "unbind", "--wait", "60", "--", "true")
    assert code == 0, output
    assert guest.driver(CARD_2) == "e1000e"
    guest.eject(SLOT_2)


def test_p6_a_slot_that_the_kernel_is_working_on_is_not_held(guest: Guest, holdfast: Holdfast) -> None:
    guest.plug(SLOT_2)
    guest.eventually(lambda: guest.driver(CARD_2) == "e1000e", "the new card's driver")
    guest.press_button(SLOT_2)  # it blinks for 5 s

    code, output = holdfast.run("hold", SLOT_2, "--drivers", "unbind", "--", "true")

    assert code == ExitCode.HELD, output
    assert "slot operation" in output
    assert "by kernel" in output
    guest.eventually(lambda: not guest.cards_in(SLOT_2), "the slot is switched off")
    wait_for_pciehp(guest)
