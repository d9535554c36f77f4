"""The parser: old and new wordings, truncated lines, clocks that run backward, and files that are not logs."""

import pytest

from holdfast.shared import kernel_log
from holdfast.shared.kernel_log import KernelDecision, KernelOutcome, LogError, LogEvent, logged
from holdfast.shared.pcie import Address
from holdfast.shared.pcie.errors import Severity
from holdfast.shared.pcie.registers import DpcReason
from holdfast.shared.protocol.requests import DriverStep, Vote
from tests.unit.console.logs import DATA, DMESG, load, read_log

PORT = Address.parse("0000:00:01.0")


def read(text: str) -> kernel_log.KernelLog:
    return kernel_log.parse_log(text, "some.log")


def decisions(log: kernel_log.KernelLog) -> list[tuple[int, KernelOutcome]]:
    return [(event.line, event.what) for event in log.events if isinstance(event, KernelDecision)]


def test_a_containment_is_read_with_its_status_source_and_reason() -> None:
    log = load(DATA / "03.txt")

    assert log.events[0] == logged.ContainmentEvent(
        line=1,
        at=81.012463,
        function=Address.parse("0004:00:00.0"),
        status=0x1F01,
    )
    assert log.events[0].reason is DpcReason.UNCORRECTABLE


def test_report_lines_are_joined_and_the_status_names_the_error() -> None:
    """Line 5 says `[ 0] ERCR`, but status 00008000 is bit 15. The registers decide (P9)."""
    report = load(DATA / "03.txt").events[1]

    assert isinstance(report, logged.LoggedReport)
    assert (report.line, report.severity, report.layer) == (3, Severity.NONFATAL, "Transaction Layer")
    assert (report.status, report.mask) == (0x8000, 0x04D40000)
    assert report.names == ("CmpltAbrt",)
    assert report.header == (0x60008010, 0x010000FF, 0x00001000, 0x9C4C0000)


def test_driver_callbacks_are_read_with_entry_exit_and_vote() -> None:
    log = load(DATA / "03.txt")
    callbacks = [event for event in log.events if isinstance(event, logged.CallbackEvent)]

    assert [(c.line, c.left, c.vote) for c in callbacks] == [
        (7, False, None),
        (15, True, Vote.NEED_RESET),
        (16, False, None),
        (28, True, Vote.NEED_RESET),
    ]
    assert {c.step for c in callbacks} == {DriverStep.ERROR_DETECTED}


def test_kernel_reactions_are_parsed_as_decisions() -> None:
    log = load(DATA / "03.txt")

    assert decisions(log) == [
        (21, KernelOutcome.LINK_DOWN),
        (29, KernelOutcome.REMOVED),
        (30, KernelOutcome.REMOVED),
        (31, KernelOutcome.RESET_FAILED),
        (32, KernelOutcome.FAILED),
        (33, KernelOutcome.REMOVED),
    ]


def test_firmware_first_and_an_ignored_link_change_are_read() -> None:
    log = load(DATA / "01.txt")

    assert [e.line for e in log.events if isinstance(e, logged.FirmwareEvent)] == [2, 3, 32]
    assert (17, KernelOutcome.IGNORED) in decisions(log)
    assert (19, KernelOutcome.CARD_NOT_PRESENT) in decisions(log)


def test_a_clock_that_runs_backward_is_accepted() -> None:
    log = load(DATA / "03.txt")

    assert [event.line for event in log.events] == sorted(event.line for event in log.events)


def test_a_log_without_timestamps_is_read() -> None:
    log = load(DMESG / "08.txt")

    assert not log.broken_lines
    assert [type(event) for event in log.events[:3]] == [
        logged.ContainmentEvent,
        logged.LoggedReport,
        logged.CallbackEvent,
    ]


def test_old_wording_is_read() -> None:
    """Log 18, kernel 3.x: `id=0010(Receiver ID)`, long names, no prefix."""
    log = load(DMESG / "18.txt")

    reports = [event for event in log.events if isinstance(event, logged.LoggedReport)]
    assert [(r.severity, r.names) for r in reports] == [
        (Severity.CORRECTABLE, ("Timeout",)),
        (Severity.FATAL, ("SDES",)),
    ]
    assert any(isinstance(event, logged.NoCallback) and event.driver == "nvidia" for event in log.events)


@pytest.mark.parametrize(
    ("line", "reason", "source"),
    [
        ("DPC: containment event, status:0x1f01: unmasked uncorrectable error detected", DpcReason.UNCORRECTABLE, 0),
        (
            "DPC: containment event, status:0x1f05, ERR_FATAL received from 0000:02:00.0",
            DpcReason.ERR_FATAL,
            0x0200,
        ),
        ("DPC: containment event, status:0x1f03 source:0x0208", DpcReason.ERR_NONFATAL, 0x0208),
        ("DPC: containment event, status:0x1f07 source:0x0000", DpcReason.RP_PIO, 0),
        ("DPC: containment event, status:0x1f27: software trigger detected", DpcReason.SOFTWARE, 0),
    ],
)
def test_containments_are_read_in_every_wording(line: str, reason: DpcReason, source: int) -> None:
    (event,) = read(f"[    1.5] pcieport {PORT}: {line}").events

    assert isinstance(event, logged.ContainmentEvent)
    assert (event.reason, event.source) == (reason, source)


@pytest.mark.parametrize(
    "prefix",
    [
        "",
        "[   81.012463] ",
        "[Fri Nov 22 10:20:00 2024] ",
        "<3>[   81.012463] ",
        "kern  :err   : [   81.012463] ",
        "Nov 22 10:20:00 host kernel: ",
        "Nov  2 10:20:00.012463 host kernel: ",
        "2024-11-22T10:20:00+0000 host kernel: [   81.012463] ",
        "2024-11-22T10:20:00,012463+00:00 ",
        "[   81.012463 <    0.000012>] ",
    ],
)
def test_every_usual_prefix_is_accepted(prefix: str) -> None:
    log = read(f"{prefix}pcieport {PORT}: pciehp: Slot(4): Link Down\r\n")

    assert decisions(log) == [(1, KernelOutcome.LINK_DOWN)]


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("[   81.25] ", "[   85.75] "),
        ("[   81.25 <    0.000012>] ", "[   85.75 <    4.5>] "),
        ("Nov 22 10:20:00.25 host kernel: ", "Nov 22 10:20:04.75 host kernel: "),
        ("2024-11-22T10:20:00.250000+0000 host kernel: ", "2024-11-22T10:20:04.750000+0000 host kernel: "),
        ("2024-11-22T10:20:00,250000+00:00 ", "2024-11-22T10:20:04,750000+00:00 "),
        ("Nov 22 10:20:00 host kernel: [   81.25] ", "Nov 22 10:20:09 host kernel: [   85.75] "),
    ],
)
def test_every_timestamp_is_parsed_and_the_kernels_own_is_preferred(first: str, second: str) -> None:
    message = f"pcieport {PORT}: pciehp: Slot(4): Link Down"

    earlier, later = read(f"{first}{message}\n{second}{message}\n").events

    assert earlier.at is not None
    assert later.at is not None
    assert later.at - earlier.at == pytest.approx(4.5)


@pytest.mark.parametrize(
    ("line", "event"),
    [
        (f"pcieport {PORT}: DPC: rp_pio_status: 0x00010000, rp_pio_mask: 0x00000303",
         logged.RootPortError(line=1, function=PORT, status=0x10000, mask=0x303)),
        (f"pcieport {PORT}: pciehp: pending interrupts 0x0108 from Slot Status",
         logged.LatchedEvents(line=1, function=PORT, status=0x108)),
        (f"pcieport {PORT}: pciehp: Slot(4): Power fault", logged.PowerFault(line=1, function=PORT, slot="4")),
        (f"pcieport {PORT}: pciehp: Slot(4): Attention button pressed",
         logged.ButtonPressed(line=1, function=PORT, slot="4")),
        (f"pcieport {PORT}: pciehp: Slot(4): Button press: will power off in 5 sec",
         logged.ButtonPressed(line=1, function=PORT, slot="4", power="off")),
        (f"pcieport {PORT}: can't change power state from D3cold to D0 (config space inaccessible)",
         logged.Unreachable(line=1, function=PORT)),
        (f"pcieport {PORT}: pciehp: pcie_do_write_cmd: no response from device",
         logged.Unreachable(line=1, function=PORT, hotplug=True)),
        ("mpt3sas_cm0: _base_wait_for_doorbell_ack: failed due to timeout count(5000), int_status(ffffffff)!",
         logged.Unreachable(line=1, instance="mpt3sas_cm0")),
        ("NVRM: Xid (PCI:0000:00:01): 79, GPU has fallen off the bus.", logged.Unreachable(line=1, function=PORT)),
        (f"pcieport {PORT}: Recovering Root Port due to Link Down", logged.LinkLost(line=1, function=PORT)),
        ("imx6q-pcie 4c300000.pcie: PCIe(LNK_STS:0x00000c00) link down detected",
         logged.HostLink(line=1, instance="4c300000.pcie", up=False)),
        ("imx6q-pcie 4c300000.pcie: PCIe Gen.3 x1 link up",
         logged.HostLink(line=1, instance="4c300000.pcie", up=True)),
        (f"pcieport {PORT}: EDR: Status for 0000:a9:10.0: 0x80",
         logged.FirmwareEvent(line=1, function=PORT)),
        (f"pcieport {PORT}: pciehp: Timeout on hotplug command 0x03c0 (issued 1020 msec ago)",
         logged.SlowCommand(line=1, function=PORT)),
        (f"pci {PORT}: broken device, retraining non-functional downstream link at 2.5GT/s",
         logged.Retraining(line=1, function=PORT, failed=False)),
        (f"pci {PORT}: retraining failed", logged.Retraining(line=1, function=PORT, failed=True)),
        (f"vfio-pci {PORT}: resetting", logged.Resetting(line=1, function=PORT, done=False)),
        (f"vfio-pci {PORT}: reset done", logged.Resetting(line=1, function=PORT, done=True)),
        ("INFO: task irq/57-pciehp:612 blocked for more than 122 seconds.",
         logged.HungTask(line=1, task="irq/57-pciehp:612")),
    ],
)  # fmt: skip
def test_link_slot_and_controller_messages_are_parsed(line: str, event: LogEvent) -> None:
    assert read(line).events == (event,)


@pytest.mark.parametrize(
    "line",
    [
        "igb 0000:01:00.0: resetting the adapter",
        "usb1: New device of type hub, reset done",
        "EXT4-fs (sda1): mounted",
        "pci_bus 0000:01: busn_res: [bus 01] end is updated to 01",
        "eth0: link up detected, 1000 Mbps",
        "INFO: task backup:99 was blocked for more than enough",
    ],
)
def test_unrelated_lines_are_neither_events_nor_truncated(line: str) -> None:
    log = read(line)

    assert [event for event in log.events if not isinstance(event, logged.HostLink)] == []
    assert log.broken_lines == ()


def test_a_report_names_all_its_lines() -> None:
    (report,) = (e for e in load(DMESG / "08.txt").events if isinstance(e, logged.LoggedReport))

    assert report.lines == (3, 4, 5)


@pytest.mark.parametrize(
    "cut",
    [
        "[   81.0124",
        "[   81.012463] pcieport 0000:00:0",
        "[   81.012463] pcieport 0000:00:01.0: DPC: containment event, status:0x1f",
        "[   81.012463] pcieport 0000:00:01.0: PCIe Bus Error: severity=Uncorrected (Fa",
        "[   81.012463] pcieport 0000:00:01.0: pciehp: Slot(4): Card not pre",
        "[   81.012463] pcieport 0000:00:01.0: AER: device recovery succ",
        "tainment event, status:0x1f01 source:0x0000",
    ],
)
def test_truncated_line_is_reported_and_skipped(cut: str) -> None:
    whole = "[   81.000000] pcieport 0000:00:01.0: pciehp: Slot(4): Link Up"

    log = read(f"{whole}\n{cut}\n{whole}\n{whole}\n")

    assert [broken.line for broken in log.broken_lines] == [2]
    assert decisions(log) == [(1, KernelOutcome.LINK_UP), (3, KernelOutcome.LINK_UP), (4, KernelOutcome.LINK_UP)]


def test_report_without_status_line_uses_its_bits_or_is_reported() -> None:
    heading = f"pcieport {PORT}: PCIe Bus Error: severity=Uncorrected (Fatal), type=Transaction Layer, (Receiver ID)"

    named = read(f"{heading}\npcieport {PORT}:    [18] MalfTLP                (First)\n")
    alone = read(f"{heading}\n")

    assert [event.names for event in named.events if isinstance(event, logged.LoggedReport)] == [("MalfTLP",)]
    assert [broken.line for broken in alone.broken_lines] == [1]


def test_invalid_address_counts_as_a_truncated_line() -> None:
    log = read(f"pcieport 0000:00:3f.0: pciehp: Slot(4): Link Up\npcieport {PORT}: pciehp: Slot(4): Link Up\n")

    assert [broken.line for broken in log.broken_lines] == [1]


def test_one_small_step_back_does_not_reverse_a_log() -> None:
    assert not read_log(b"[ 5.812000] milk\n[ 5.808000] bread\n", "jitter.txt").is_newest_first


@pytest.mark.parametrize(
    "content", [b"milk\nbread\n", b"node7\n", b"name: holdfast\n", b"[    12.345] (II) Loading glx\n", b"a0: 00 00\n"]
)
def test_unrelated_text_is_refused(content: bytes) -> None:
    with pytest.raises(LogError, match=r"notes\.txt: not a kernel log"):
        read_log(content, "notes.txt")


def test_kernel_log_without_pcie_lines_is_read() -> None:
    assert not read_log(b"[    1.000000] random: crng init done\n", "boot.txt").mentions_pcie


@pytest.mark.parametrize(
    ("content", "why"), [(b"", "empty"), (b" \n\r\n", "empty"), (b"\x7fELF\x02\x00\x00\n\x00\xff", "no text")]
)
def test_empty_or_binary_file_is_refused_with_name_and_advice(content: bytes, why: str) -> None:
    with pytest.raises(kernel_log.LogError, match=rf"strange\.txt: {why}.*expected the output of `dmesg`"):
        read_log(content, "strange.txt")


def test_binary_bytes_in_a_log_are_skipped() -> None:
    content = b"\xff\xfe\x00\n" + f"pcieport {PORT}: pciehp: Slot(4): Link Up\n".encode()

    assert decisions(read_log(content, "binary.txt")) == [(2, KernelOutcome.LINK_UP)]


def test_linux_6_1_slot_message_without_a_colon_is_not_truncated() -> None:
    log = read(f"pcieport {PORT}: pciehp: Slot(2) Powering on due to button press\n")
    assert (log.events, log.broken_lines) == ((), ())


def test_read_line_parses_one_line_and_ignores_a_truncated_one() -> None:
    line = f"pcieport {PORT}: pciehp: Slot(4): Link Up"
    assert kernel_log.parse_line(line) == KernelDecision(function=PORT, what=KernelOutcome.LINK_UP, slot="4")
    assert kernel_log.parse_line(line[:-1]) is None
    assert kernel_log.parse_line("systemd[1]: Started") is None


def test_linux_7_3_report_with_a_layer_per_error_is_parsed() -> None:
    card = "e1000e 0000:01:00.0"
    log = read(
        f"{card}: PCIe Bus Error: severity=Correctable\n"
        f"{card}:   device [8086:10d3] error status/mask=00000041/0000c000\n"
        f"{card}:   [ 0] RxErr             | Receiver    | Physical Layer   \n"
        f"{card}:   [ 6] BadTLP            | Receiver    | Data Link Layer  \n"
    )
    (report,) = log.events
    assert isinstance(report, logged.LoggedReport)
    assert (report.names, report.layer) == (("RxErr", "BadTLP"), "Physical Layer")
    assert log.broken_lines == ()


@pytest.mark.parametrize("said", [", type=Inaccessible, (Unregistered Agent ID)", " (Inaccessible)"])
def test_report_of_an_inaccessible_function_is_not_truncated(said: str) -> None:
    log = read(f"e1000e 0000:01:00.0: AER: PCIe Bus Error: severity=Uncorrectable (Fatal){said}\n")
    assert (log.events, log.broken_lines) == ((), ())
