"""When a hand-over binds pciehp: right after a reset, and not right after a power-off."""

import os
from types import SimpleNamespace

import pytest

from holdfast.shared.config_space import sysfs
from holdfast.shared.handover import execute
from holdfast.shared.handover.plan import HandOverAction
from tests.unit.fabric.fake_hardware import UP

from .registers import add_power_controller


@pytest.fixture
def calls(monkeypatch):
    """Record the reads of the card, and the writes. The first `calls.slow_reads` reads take as long as a reset."""
    calls = SimpleNamespace(made=[], slow_reads=0, now=0.0)

    def read_raw(file, ranges):
        if file.endswith(f"{UP}/config"):
            calls.now += 0.1 * (calls.made.count("read") < calls.slow_reads)
            calls.made.append("read")
        return original(file, ranges)

    original = sysfs.read_raw
    monkeypatch.setattr(sysfs, "read_raw", read_raw)
    monkeypatch.setattr(sysfs, "time", SimpleNamespace(monotonic=lambda: calls.now))
    monkeypatch.setattr(execute, "os", SimpleNamespace(**vars(os) | {"write": lambda *_: calls.made.append("write")}))
    return calls


@pytest.mark.parametrize(("slow_reads", "reads"), [(0, 1), (1, 2), (3, 4), (1000, sysfs._MAX_RESET_READS)])
def test_a_bind_follows_a_prompt_read_of_the_card(slot, calls, slow_reads, reads):
    calls.slow_reads = slow_reads
    execute.write_in_order(slot, list(execute.bind_writes(slot)))
    assert calls.made == ["read"] * reads + ["write"]


@pytest.mark.parametrize("is_watchdog_faster", [False, True])
def test_a_slot_stays_off_between_the_removal_and_the_bind(tree, slot, monkeypatch, is_watchdog_faster):
    tree.patch_kernel_calls(monkeypatch)
    add_power_controller(tree)
    tree.pull_card(slot.directory.name)
    pauses = []

    def sleep(seconds):
        facts = slot.read_facts()
        pauses.append((seconds, facts.is_powered, facts.has_devices, facts.has_pciehp))
        if is_watchdog_faster:
            tree.bind(slot.service, "pciehp")

    monkeypatch.setattr(execute, "time", SimpleNamespace(monotonic=execute.time.monotonic, sleep=sleep))
    monkeypatch.setattr(slot, "is_command_pending", lambda: False)
    execute.hand_over(slot, HandOverAction.REPLACE, {})
    assert (pauses, slot.has_pciehp) == ([(1.0, False, False, False)], True)
