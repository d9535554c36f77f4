"""`check` as monitoring systems see it: exit codes, one line of output, and metrics. The tests use a fake sysfs."""

import fcntl
import json
import os
import signal
import subprocess
import sys
import tarfile
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec
import pytest

from holdfast.services.console.check import command, health_scan, ledger_scan
from holdfast.shared.examples import DATA_DIRECTORY
from holdfast.shared.health_rules.image import ConfigImage
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as reg
from holdfast.shared.settings.target import BusTarget
from tests.unit.console.audit.audit_dumps import DUMPS, EXPECTED
from tests.unit.console.audit.audit_images import AER, DRIVE, EXPRESS, PORT, drive, format_dump, port
from tests.unit.console.check.check_runner import DEAD, check
from tests.unit.console.sysfs_tree import add_function

STATE: Final = Path(__file__).parents[3] / "releases/states/340390f.tar.xz"
HEALTHY: Final = [
    *(DUMPS / f"{name}.txt" for name, finding in EXPECTED.items() if finding.says.startswith("healthy")),
    *(file for file in Path(os.environ.get("HOLDFAST_TEST_DUMPS", "/nowhere")).glob("*") if not file.suffix),
]
LOG: Final = DATA_DIRECTORY / "03.txt"  # in this log the kernel loses the card below the next port
PORT_IN_LOG: Final = msgspec.structs.replace(port(), address=Address.parse("0004:00:00.0"))
LEASED_PORT: Final = Address.parse("0000:00:02.0")  # has a lease in the ledger of `STATE`
LATCHED: Final = drive({(reg.UNCORRECTABLE_STATUS, AER): reg.Uncorrectable.POISONED_TLP})


def write_dump(folder: Path, *images: ConfigImage) -> str:
    (folder / "dump.txt").write_text(format_dump(*images))
    return str(folder / "dump.txt")


@pytest.mark.parametrize(
    ("caller", "healthy", "slow", "dead", "unknown"),
    [
        ((), 0, 7, 7, 1),  # the real entry point turns that 1 into 2
        (("--for", "npd"), 0, 0, 1, 3),
        (("--for", "nagios"), 0, 1, 2, 3),
        (("--for", "nhc"), 0, 0, 1, 3),
        (("--for", "slurm"), 0, 0, 1, 3),
    ],
)
def test_each_monitoring_system_gets_its_own_exit_codes(
    tree: Callable[..., str], tmp_path: Path, caller: tuple[str, ...], healthy: int, slow: int, dead: int, unknown: int
) -> None:
    assert check(*caller, "--sysfs", str(tmp_path))[0] == unknown
    assert check(*caller, "--sysfs", tree(port()))[0] == healthy
    config = add_function(tmp_path / "bus", LATCHED) / "config"
    assert check(*caller, "--sysfs", tree())[0] == slow
    config.write_bytes(DEAD.config)
    code, line = check(*caller, "--sysfs", tree())
    assert code == dead
    assert f"{DRIVE}: does not respond" in line


@pytest.mark.parametrize("dump", HEALTHY, ids=lambda dump: dump.stem)
def test_healthy_machine_has_no_problems(dump: Path) -> None:
    """HOLDFAST_TEST_DUMPS may name a directory with more outputs of `lspci -xxxx`."""
    code, line = check("--lspci", str(dump))
    assert (code, line.endswith("no problems")) == (0, True), line


def test_npd_line_fits_80_characters_and_keeps_the_count(
    tree: Callable[..., str],
) -> None:
    code, line = check("--for", "npd", "--sysfs", tree(PORT_IN_LOG), "--log", str(LOG))
    assert (code, len(line) <= 80) == (1, True)
    assert line.startswith("0004:01:00.0: lost, ")
    assert line.endswith("...; 1 more")


def test_problem_that_is_gone_at_the_second_scan_is_ignored(
    tree: Callable[..., str], monkeypatch: pytest.MonkeyPatch
) -> None:
    root = tree(port(), DEAD)
    monkeypatch.setattr(
        health_scan.time, "sleep", lambda _: Path(root, str(DRIVE), "config").write_bytes(drive().config)
    )
    assert check("--sysfs", root) == (0, "2 functions, no problems")


def test_suspended_device_is_read_only_if_that_does_not_wake_it(tree: Callable[..., str], tmp_path: Path) -> None:
    power = add_function(tmp_path / "bus", DEAD) / "power"
    power.mkdir()
    (power / "runtime_status").write_text("suspended\n")
    (power.parent / "power_state").write_text("D3cold\n")
    assert check("--sysfs", tree(port())) == (0, "2 functions (1 suspended and not read), no problems")
    (power.parent / "power_state").write_text("D3hot\n")
    assert check("--sysfs", tree()) == (7, f"{DRIVE}: does not respond")


def test_card_lost_in_the_log_is_no_problem_once_it_is_back(tree: Callable[..., str], tmp_path: Path) -> None:
    log = ("--log", str(LOG))
    root = tree(PORT_IN_LOG)
    assert check("--sysfs", root, *log)[0] == 7
    assert check("--lspci", write_dump(tmp_path, drive()), *log)[0] == 2, "unknown, as its port is missing too"
    for function in ("0004:01:00.0", "0004:01:00.1"):
        add_function(tmp_path / "bus", msgspec.structs.replace(drive(), address=Address.parse(function)))
    assert check("--sysfs", root, *log)[0] == 0


def test_mask_under_a_lease_is_no_problem_but_a_quarantine_is(tree: Callable[..., str], tmp_path: Path) -> None:
    with tarfile.open(STATE) as state:
        (tmp_path / "fabric.ledger").write_bytes(state.extractfile("fabric.ledger").read())
    held = msgspec.structs.replace(port({(reg.BRIDGE_CONTROL, 0): 0x42}), address=LEASED_PORT)
    root = tree(held, DEAD)  # below the leased port
    assert check("--sysfs", root)[1] == f"{DRIVE}: does not respond; 1 more"
    arguments = ("--sysfs", root, "--ledger", str(tmp_path / "fabric.ledger"))
    with (tmp_path / "fabric.ledger.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # as a running fabric does
        assert check(*arguments) == (7, "0000:00:03.0: quarantined (2 recoveries within 7 s)")
    assert "no fabric is running" in check(*arguments)[1]
    findings = json.loads(check(*arguments, "--json")[1])["findings"]
    assert {"unanswered", "in_reset"} <= {finding["check"] for finding in findings}, "a dead fabric excuses nothing"


def test_metrics_cover_errors_slots_containment_and_problems(tree: Callable[..., str], tmp_path: Path) -> None:
    root = tree(port({(reg.DPC_STATUS, 0x150): 1}))
    (Path(root) / str(PORT) / "aer_dev_fatal").write_text("DLP 0\nSDES 2\nTOTAL_ERR_FATAL 2\n")
    (Path(root) / str(PORT) / "aer_dev_correctable").write_text("RxErr 7\nTOTAL_ERR_COR 7\n")
    check("--sysfs", root, "--textfile", str(tmp_path))
    written = (tmp_path / "holdfast.prom").read_text()
    assert f'holdfast_pcie_contained{{port="{PORT}"}} 1.0' in written
    assert f'holdfast_pcie_errors_total{{function="{PORT}",severity="correctable"}} 7.0' in written
    assert f'holdfast_pcie_slot_power{{port="{PORT}",slot="41"}} 1.0' in written
    assert f'holdfast_pcie_trouble{{check="contained",function="{PORT}",severity="error"}} 1.0' in written


def test_unwritable_metrics_directory_is_named_and_status_is_unknown(tree: Callable[..., str]) -> None:
    code, line = check("--for", "nagios", "--sysfs", tree(port()), "--textfile", "/nowhere")
    assert (code, line) == (3, "PCIE UNKNOWN - /nowhere/holdfast.prom cannot be written: No such file or directory")


def test_json_has_every_finding(tree: Callable[..., str]) -> None:
    _, document = check("--sysfs", tree(port(), DEAD), "--json")
    assert [(finding["function"], finding["check"]) for finding in json.loads(document)["findings"]] == [
        (str(DRIVE), "unanswered")
    ]


def test_damaged_ledger_is_critical_and_named(tree, tmp_path):
    with tarfile.open(STATE) as state:
        content = state.extractfile("fabric.ledger").read()
    ledger = tmp_path / "fabric.ledger"
    ledger.write_bytes(content[:20] + b"#" + content[21:])
    code, line = check("--for", "nagios", "--sysfs", tree(port(), DEAD), "--ledger", str(ledger))
    assert (code, f"{ledger}: the ledger is damaged" in line, "errors=2" in line) == (2, True, True)


def test_ledger_that_cannot_be_read_is_unknown(tree, tmp_path):
    code, line = check("--for", "slurm", "--sysfs", tree(port()), "--ledger", str(tmp_path))
    assert (code, "cannot read the ledger" in line) == (3, True)


def test_problem_that_changes_between_the_scans_is_reported(tree, monkeypatch):
    root = tree(port(), LATCHED)
    monkeypatch.setattr(health_scan.time, "sleep", lambda _: Path(root, str(DRIVE), "config").write_bytes(DEAD.config))
    assert check("--sysfs", root) == (7, f"{DRIVE}: does not respond")


def test_unreadable_function_keeps_a_degraded_node_from_being_resumed(tree):
    root = tree(port(), LATCHED)
    assert check("--for", "slurm", "--sysfs", root)[0] == 0
    Path(root, str(PORT), "config").unlink()
    assert check("--for", "slurm", "--sysfs", root) == (3, f"[HC] PCIe {PORT}: not read (no `config` file); 1 more")


def test_suspended_port_may_have_its_hotplug_interrupts_off(tree):
    root = tree(port({(reg.SLOT_CONTROL, EXPRESS): 0}))
    assert check("--sysfs", root)[0] == 7
    Path(root, str(PORT), "power").mkdir()
    Path(root, str(PORT), "power/runtime_status").write_text("suspended\n")
    assert check("--sysfs", root) == (0, "1 functions, no problems")


def test_decoded_dump_that_is_cut_anywhere_before_its_driver_is_not_healthy(tmp_path):
    text = (DUMPS / "server-button.txt").read_text()
    for length in range(1, text.index("Kernel driver in use"), 23):
        (tmp_path / "cut.txt").write_text(text[:length])
        assert check("--for", "nagios", "--lspci", str(tmp_path / "cut.txt"))[0] == 3, text[:length]


def test_metrics_of_an_earlier_check_are_replaced_if_the_host_cannot_be_read(tree, tmp_path):
    check("--sysfs", tree(port()), "--textfile", str(tmp_path))
    assert 'holdfast_pcie_health{state="healthy"} 1.0' in (tmp_path / "holdfast.prom").read_text()
    assert check("--for", "npd", "--sysfs", str(tmp_path / "gone"), "--textfile", str(tmp_path))[0] == 3
    written = (tmp_path / "holdfast.prom").read_text()
    assert 'holdfast_pcie_health{state="unknown"} 1.0' in written
    assert 'holdfast_pcie_health{state="healthy"} 0.0' in written
    assert "holdfast_pcie_contained" not in written


@pytest.mark.parametrize("is_native", [True, False])
def test_zero_errors_are_exported_only_if_the_kernel_handles_aer(tree, tmp_path, is_native):
    services = {"pcie002": "aer"} if is_native else {"pcie001": "pcie_pme"}
    directory = add_function(tmp_path / "bus", port(), driver="pcieport", services=services)
    (directory / "aer_dev_correctable").write_text("TOTAL_ERR_COR 0\n")
    check("--sysfs", tree(), "--textfile", str(tmp_path))
    written = (tmp_path / "holdfast.prom").read_text()
    assert f"holdfast_pcie_native_aer {float(is_native)}" in written
    assert ("holdfast_pcie_errors_total{" in written) is is_native


def test_lease_of_a_frozen_process_excuses_nothing(tree, tmp_path):
    with tarfile.open(STATE) as state:
        (tmp_path / "fabric.ledger").write_bytes(state.extractfile("fabric.ledger").read())
    root = tree(msgspec.structs.replace(port(), address=LEASED_PORT), DEAD)

    def find_checks():
        document = check("--sysfs", root, "--ledger", str(tmp_path / "fabric.ledger"), "--json")[1]
        return {finding["check"] for finding in json.loads(document)["findings"]}

    script = "import fcntl, sys; fcntl.flock(lock := open(sys.argv[1], 'w'), fcntl.LOCK_EX); print(flush=True); input()"
    program = (sys.executable, "-c", script, tmp_path / "fabric.ledger.lock")
    with subprocess.Popen(program, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        try:
            holder.stdout.readline()
            assert find_checks() == {"quarantine"}
            holder.send_signal(signal.SIGSTOP)
            os.waitpid(holder.pid, os.WUNTRACED)
            assert find_checks() == {"quarantine", "abandoned_lease", "unanswered"}
        finally:
            holder.kill()


def test_log_that_a_pager_has_cut_is_not_good_news(tree, tmp_path):
    (tmp_path / "cut.log").write_text(
        "[    0.000000] Linux version 6.1.0\n[   70.100000] usb 1-1: new high-speed USB dev>\n"
    )
    assert check("--sysfs", tree(port(), drive()), "--log", str(tmp_path / "cut.log"))[0] == 2


def test_lease_still_counts_if_the_second_read_of_the_ledger_times_out(tree, tmp_path, monkeypatch):
    with tarfile.open(STATE) as state:
        (tmp_path / "fabric.ledger").write_bytes(state.extractfile("fabric.ledger").read())
    root = tree(msgspec.structs.replace(port(), address=LEASED_PORT), DEAD)

    def read_once(ledger, **_):
        result = ledger_scan.read_ledger(ledger)
        monkeypatch.setattr(ledger_scan, "_LEDGER_TIMEOUT_S", 0)
        return result

    monkeypatch.setattr(health_scan, "read_ledger", read_once)
    with (tmp_path / "fabric.ledger.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        document = check("--sysfs", root, "--ledger", str(tmp_path / "fabric.ledger"), "--json")[1]
    assert {finding["check"] for finding in json.loads(document)["findings"]} == {"quarantine", "ledger"}


def test_silent_device_is_unknown_while_the_leases_of_a_running_fabric_cannot_be_read(tree, tmp_path, monkeypatch):
    (tmp_path / "fabric.ledger").touch()
    monkeypatch.setattr(ledger_scan, "_LEDGER_TIMEOUT_S", 0)
    options = "--sysfs", tree(port(), DEAD), "--ledger", str(tmp_path / "fabric.ledger"), "--for", "slurm"
    with (tmp_path / "fabric.ledger.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert check(*options)[0] == 3
    assert check(*options)[0] == 1


@pytest.mark.parametrize(
    ("last_line", "action"),
    [
        ("", "escalate"),
        ("Xid (PCI:{card}): 154, GPU recovery action changed from 0x0 (None) to 0x2 (OS Reboot)", "reboot"),
        (
            (
                "Xid (PCI:{card}): 154, GPU recovery action changed from 0x1 (GPU Reset Required) to 0x2 "
                "(Node Reboot Required)"
            ),
            "reboot",
        ),
        ("Attempting to remove device {card}.0 with non-zero usage count!", "reboot"),
    ],
)
def test_log_decides_whether_a_reset_is_the_remedy(tree, tmp_path, last_line, action):
    lines = ("Xid (PCI:{card}): 79, pid=1, name=job, GPU has fallen off the bus.", last_line)
    text = "".join(f"[  90.{index}00000] NVRM: {line}\n" for index, line in enumerate(lines) if line)
    (tmp_path / "log").write_text(text.format(card=str(DEAD.address)[:-2]))
    document = check("--sysfs", tree(port(), DEAD), "--log", str(tmp_path / "log"), "--json")[1]
    remedies = [finding["remedy"]["action"] for finding in json.loads(document)["findings"] if "remedy" in finding]
    assert (remedies, "--escalate" in document) == ([action], action == "escalate")


@pytest.mark.parametrize(("system", "is_named"), [(None, True), (command.MonitoringSystem.SLURM, False)])
def test_a_person_reads_that_the_result_is_about_this_machine(tree, tmp_path, system, is_named):
    sources = health_scan.ScanSources(BusTarget("", "lab"), sysfs=Path(tree(port())), ledger=tmp_path / "ledger")
    scan = health_scan.scan_health(sources)
    of_this_machine = msgspec.structs.replace(scan, source=str(command.SYSFS_PCI_DEVICES))
    assert "this machine" not in command.summarize_scan(system, scan)[0]
    assert ("this machine" in command.summarize_scan(system, of_this_machine)[0]) == is_named


@pytest.mark.parametrize("ending", ["", "\n", "\n\n"])
def test_pasted_dump_needs_no_empty_line_after_a_function_without_a_driver(tmp_path, ending):
    text = (DUMPS / "desktop-nvme.txt").read_text()
    last = "ff:00.0 System peripheral: Intel\n\tControl: I/O- Mem- BusMaster-\n\tStatus: Cap- 66MHz-"
    (tmp_path / "pasted.txt").write_text(f"{text.rstrip()}\n\n{last}{ending}")
    assert check("--lspci", str(tmp_path / "pasted.txt"))[0] == check("--lspci", str(DUMPS / "desktop-nvme.txt"))[0]
