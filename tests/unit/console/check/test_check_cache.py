"""The periodic `check` reuses its last evaluation of the log and the ledger, and reports the same as without it."""

import random
import subprocess
from itertools import islice
from unittest import mock

import pytest

from holdfast.services.console.check import host_log, state_files
from holdfast.services.fabric.ledger.ledger import Ledger
from holdfast.services.fabric.ledger.storage import LedgerFile
from holdfast.services.laboratory.bench.logs import generate_noise
from holdfast.shared.kernel_log import strip_timestamp
from tests.unit.console.audit.audit_images import DRIVE, PORT, drive
from tests.unit.console.check.check_runner import BOOT, LATER, check, check_with_log
from tests.unit.diagnosis.logged_cases import CASES

FAILURE = f"""\
[   81.000000] pcieport {PORT}: DPC: containment event, status:0x1f01 source:0x0000
[   85.100000] pcieport {PORT}: pciehp: Slot(41): Link Down
[   90.000000] pcieport {PORT}: AER: device recovery failed
"""
OWN_MESSAGES = (
    f"pcieport {PORT}: DPC: containment event, status:0x1f01 source:0x0000",
    f"pcieport {PORT}: AER: device recovery successful",
    f"pcieport {PORT}: pciehp: Slot(41): Link Down",
    f"nvme nvme0: pci function {DRIVE}",
    "nvme nvme0: I/O 7 QID 3 timeout, reset controller",
    f"xdma {DRIVE}: probe with driver xdma failed with error -5",
    "xdma:engine_stop: firmware not responding, giving up",
    "INFO: task job:7 blocked for more than 120 seconds.",
)


@pytest.fixture
def evaluations(monkeypatch):
    spy = mock.Mock(side_effect=host_log.read_losses)
    monkeypatch.setattr(host_log, "read_losses", spy)
    return spy


def noise_at(at_s, count=50):
    return "".join(f"[{at_s:12.6f}] {message}\n" for message in islice(generate_noise(), count))


@pytest.mark.parametrize(("old_log", "code"), [(BOOT + LATER, 0), (BOOT + FAILURE + LATER, 1)])
def test_an_old_log_is_evaluated_once_while_it_gains_only_noise(host, evaluations, old_log, code):
    logs = (old_log, old_log, old_log + noise_at(9100), old_log + noise_at(9100) + noise_at(9200))

    assert [check_with_log(host, log) for log in logs] == [code] * 4
    assert evaluations.call_count == 1


def test_a_loss_is_found_in_the_journal_if_the_ring_buffer_has_overwritten_it_since_the_last_check(host):
    assert check_with_log(host, BOOT) == 0
    (host / "journalctl.txt").write_text(BOOT + FAILURE + LATER)

    assert check_with_log(host, LATER) == 1


def test_a_journal_that_is_behind_is_read_again(host):
    noise = "overlayfs: idmapped layers are currently not supported\n"
    old, new = f"[   50.000000] {noise}", f"{FAILURE}[ 9000.000000] {noise}"
    (host / "journalctl.txt").write_text(BOOT + old)
    check_with_log(host, old + new)
    (host / "journalctl.txt").write_text(BOOT + old + new)

    assert check_with_log(host, old + new) == 1


def test_a_journal_that_could_not_be_read_is_tried_again(host):
    assert check_with_log(host, LATER) == 0
    (host / "journalctl.txt").write_text(BOOT + FAILURE + LATER)

    assert check_with_log(host, LATER) == 1


def test_the_result_of_another_boot_is_not_reused(host, evaluations):
    check_with_log(host, BOOT)
    (host / "boot_id").write_text("second\n")
    check_with_log(host, BOOT)

    assert evaluations.call_count == 2


def test_other_users_cannot_read_the_log_in_the_cache(host):
    check_with_log(host, BOOT)

    assert (host / "run/cached-log.json").stat().st_mode & 0o077 == 0


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(48))
def test_each_check_of_a_growing_log_reports_the_same_as_without_the_cache(host, tree, monkeypatch, seed):
    rng = random.Random(seed)  # noqa: S311 - to repeat a run
    case = [strip_timestamp(line) for line in CASES[rng.choice(sorted(CASES))].log.splitlines()]
    noise = generate_noise()
    lines, now_s = [BOOT], 1e8  # later than this machine's uptime, so that the log's clock alone counts
    if rng.random() < 0.5:
        tree(drive())

    def report(directory):
        monkeypatch.setattr(state_files, "STATE_DIRECTORY", host / directory)
        (host / "uncached/cached-log.json").unlink(missing_ok=True)
        code, output = check("--json", "--ledger", str(host / f"{directory}-state/ledger"))
        return code, output.replace(directory, "")

    for _ in range(25):
        now_s += rng.choice((0.1, 60, 100, 4000))
        added = rng.choice(([], [*islice(noise, 9)], [*islice(noise, 1)], case[:5], [rng.choice(OWN_MESSAGES)]))
        lines += (f"[{now_s:12.6f}] {message}\n" for message in added)
        case = case[5:] if added == case[:5] else case
        (host / "journalctl.txt").write_text("".join(lines))
        (host / "dmesg.txt").write_text("".join(lines[-rng.choice((5, 1000)) :] if seed % 2 else lines))

        assert report("cached") == report("uncached")


def test_the_ledger_is_replayed_only_after_it_has_changed(host):
    path = host / "no.ledger"
    Ledger(LedgerFile(path)).close()

    def count_replays():
        with mock.patch.object(subprocess, "run", side_effect=subprocess.run) as run:
            code = check_with_log(host, BOOT)
        return code, sum("holdfast.services.fabric.ledger" in call.args[0] for call in run.call_args_list)

    assert [count_replays(), count_replays()] == [(0, 1), (0, 0)]
    path.write_bytes(b"damaged\n" + path.read_bytes())
    assert count_replays() == (1, 1)
