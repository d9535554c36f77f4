"""`check` is about the PCIe device: other errors of a driver raise no alarm, and a silent device always does."""

from pathlib import Path

import pytest

from holdfast.shared.pcie import registers as reg
from tests.unit.console.audit.audit_images import DRIVE, PORT, drive, port
from tests.unit.console.check.check_runner import BOOT, check
from tests.unit.diagnosis.logged_cases import diagnose_text

OK, WARNING, CRITICAL, UNKNOWN = range(4)
SMBUS_CLASS = 0x0C0500
FOUND = f"[ 1.0] pci {DRIVE}: [1234:0001] type 00 class 0x020000\n"
STARTED = f"{BOOT}{FOUND}[ 9.0] acme {DRIVE}: enabling device (0000 -> 0002)\n"
NEXT_DAY = "[ 90000.0] br0: port 1(veth0) entered forwarding state\n"


@pytest.fixture
def status(tree, tmp_path):
    """A function that returns the Nagios status for a log. test_check_failed_probes.py has the essential classes."""
    devices = tree(port(), drive({(reg.REVISION_AND_CLASS, 0): SMBUS_CLASS << 8}))
    Path(devices, str(DRIVE), "driver").unlink()  # a bound driver would end a failed probe

    def run(log):
        (tmp_path / "kern.log").write_text(log)
        return check("--for", "nagios", "--sysfs", devices, "--log", str(tmp_path / "kern.log"))[0]

    return run


def logged(messages, at=900.0):
    """Return the lines of the drive's driver. `|` separates them, and `!` starts one with a prefix of its own."""
    lines = (text[1:] if text[0] == "!" else f"acme {DRIVE}: {text}" for text in messages.split("|"))
    return "".join(f"[ {at + number / 100:f}] {line}\n" for number, line in enumerate(lines))


ABOUT_SOMETHING_ELSE = [
    "firmware crash dump : yes",
    "Device requests max timeout of 60 seconds, may trigger hung task watchdog",
    "using command timeout of 30 s",
    "FW activate requires reboot",
    "[drm] *ERROR* Timed out waiting for DSB workload completion.",
    "SMP request timed out",
    "SET_ENTRY(0x936) op_mod(0x0) failed, status bad input length(0x50), syndrome (0x4a6fc9), err(-5)",
    "Reboot required to finish the port split",
    "To activate the new firmware, a power cycle is needed",
    "Config changed for port 1, reboot required",
    "Could not replay the flow filters",
    "Failed to replenish the receive buffers",
    "Failed to replace a flow rule",
    "Can't run the loopback test while device is down",
    "Firmware crash dump is not available",
    "device is not present handle(0x0012)",
    "!NVRM: nvAssertFailedNoLog: Assertion failed: pObject != NULL @ object.c:12",
    "!NVRM: allocation failed: Out of memory [NV_ERR_NO_MEMORY]",
    f"!NVRM: Xid (PCI:{str(DRIVE)[:-2]}): 31, pid=7, name=job, MMU Fault: ENGINE GRAPHICS faulted",
    "retry page fault (ring:0 vmid:2) in page starting at address 0x0000ffffffff0000",
    "ring gfx timeout, but soft recovered",
    "[drm] *ERROR* Atomic update failure on pipe B",
    "[drm] *ERROR* [CRTC:80:pipe A] flip_done timed out",
    "[drm] REG_WAIT timeout 1us * 100 tries - optc_wait line:12",
    "[drm] *ERROR* Failed to read EDID: -110",
    "SMBus is busy, can't use it!",
    "Transaction timeout|Failed terminating the transaction",
    "PLOGI failure DID:020300",
    "Devloss timeout on WWPN 20:00:00:00:00:00:00:01",
    "Abort command issued nexus=2:0:1 -- 1 2002.",
    "DEVICE RESET FAILED: nexus=2:0:1",
    "allocation failed: hParent=0xffffffff",
    "Relaying device request to user (#0)",
    "77 (1000s/0x0002/FATAL) - Unrecoverable medium error during recovery on PD 01",
    "78 (1000s/0x0002/WARN) - Command timeout on PD 02",
    "79 (1000s/0x0001/FATAL) - VD 00/0 is now OFFLINE",
    "80 (1000s/0x0008/CRIT) - Battery has failed",
    "81 (1000s/0x0004/CRIT) - Enclosure PD 20 temperature sensor 1 above error threshold",
    "resetting scsi 1:0:4:0|reset of scsi 1:0:4:0: SUCCESS",
    "scsi 1:0:4:0: device is not responding",
    "Logical drive reset failed for scsi 1:0:4:0",
    "Failed to read the module EEPROM: -5",
    "Port module event[error]: module 1, Cable error, High Temperature",
    "clearing Tx timestamp hang",
    "timed out while polling for tx timestamp",
    "VF 3 failed opcode 10, retval: -5",
    "Malicious Driver Detection event 2 on TX queue 4",
    "Unable to communicate with VF 2: mailbox timeout",
    "hwrm req_type 0x21 seq id 0x7 error 0x4",
    "Error cqe on cqn 0x12, ci 0x3, opcode 0xd, syndrome 0x4",
    "page allocation failure: order:4",
    "swiotlb buffer is full (sz: 65536 bytes)",
    "overflow 0x00000001ff000000+4096 of DMA mask ffffffff bus limit 0",
    "ERROR Transfer event TRB DMA ptr not part of current TD",
    "Timeout while waiting for setup device command",
    "azx_get_response timeout, switching to polling mode",
    "No beacon heard and the time event is over already",
    "failed to flush transmit queue, timeout",
    "VPD access failed. This is likely a firmware bug on this device",
    "Refused to load the DDP package; entering Safe Mode",
    "Link is down; autonegotiation failed",
    "!nvme0n1: Read(0x2) @ LBA 8, 8 blocks, Unrecovered Read Error (sct 0x2 / sc 0x81)",
    "!INFO: task sync:7 blocked for more than 120 seconds.|! xfs_log_force+0x1c/0x40 [xfs]",
]


@pytest.mark.parametrize("start", [STARTED, ""], ids=["whole boot", "excerpt"])
@pytest.mark.parametrize("messages", ABOUT_SOMETHING_ELSE)
def test_error_that_a_working_function_reports_raises_no_alarm(status, start, messages):
    assert status(start + logged(messages) + NEXT_DAY) == OK


def test_explain_still_quotes_such_an_error():
    assert "PLOGI failure" in diagnose_text(STARTED + logged("PLOGI failure DID:020300")).summary


STATED = [
    "STATUS is 0xffffffff",
    "read of register 0x10 returned ffffffff",
    "The firmware failed to respond to command 0x12",
    "no response from the management processor",
    "chip is unresponsive",
    "controller is dead",
    "host not responding to stop endpoint command",
    "adapter error; please reboot the server",
    "mailbox busy after 10 attempts, giving up",
    "adapter was removed unexpectedly",
    "too many errors, disabling the device",
    "Device disconnected while it was being opened",
    "the card is no longer present",
    "the fan has failed, and the card will be shut down",
    "a reboot will be required to recover the adapter",
    "firmware update failed, please reboot to complete the recovery",
    "unrecoverable controller",
    "adapter marked offline",
    "the chip did not come out of reset",
    "Adapter recovery failed",
    f"!acme {DRIVE} eth0: has been disabled",
    "controller is dead, power cycle the system to complete its removal",
    "Firmware state changed, reboot required",
    "Adapter is not responding, deactivating it until the next reboot",
    "cannot recover from earlier failures",
]
TIMEOUTS = [
    "doorbell 3 timed out",
    "mailbox returned -110",
    "CREATE_QP(0x500) timeout. Will cause a leak of a command resource",
    "Error (timeout: 500) msg {0x23 0x7} len:0",
    "admin queue timeout",
    "timeout waiting for the shutdown response",
    "config request timed out",
    "failed to do reset",
    "timeout reading config space at 0x10",
    "failed to idle channel 2",
    "fatal interrupt 0x40, resetting",
    "FW does not process the request registers",
    "Timeout waiting for firmware restart to complete",
    "Failed to load the microcode after a hard reset",
    "diag reset: FAILED",
    "reload flow aborted",
    "Timeout while waiting for the scheduler to stop",
    "POST timeout; stage=0x12",
    "FATAL block attention 0x40",
    "Abandoning a message to the firmware",
    "failed to wake target: -110",
    "DMA engine is stuck",
    "Fatal error on the device",
    "!NVRM: _threadNodeCheckTimeout: API_GPU_ATTACHED_SANITY_CHECK failed!|!NVRM: RPC timed out",
    "!nvme nvme0: I/O 7 QID 3 timeout, aborting|!nvme nvme0: Abort status: 0x0",
    "eth0: Detected Tx Unit Hang|eth0: NIC Link is Up 1000 Mbps",
    "Microcode SW error detected. Restarting 0x0.",
]
NAMED = f"[ 9.0] nvme nvme0: pci function {DRIVE}\n"


@pytest.mark.parametrize("messages", STATED)
def test_line_that_states_silence_is_reported_and_does_not_expire(status, messages):
    assert status(STARTED + logged(messages) + NEXT_DAY) in {UNKNOWN, CRITICAL}


@pytest.mark.parametrize("messages", TIMEOUTS)
def test_timeout_is_unknown_and_becomes_a_warning_if_it_does_not_recur(status, messages):
    log = STARTED.replace("acme", "nvidia" if "NVRM" in messages else "acme") + NAMED + logged(messages)
    assert [status(log + end) for end in ("", NEXT_DAY, logged(messages, 90000.0))] == [UNKNOWN, WARNING, UNKNOWN]


def test_timeout_of_a_drive_whose_address_is_not_logged_expires_too(status):
    log = logged("!nvme nvme3: I/O 7 QID 3 timeout, aborting")
    assert [status(log + end) for end in ("", NEXT_DAY)] == [UNKNOWN, WARNING]


@pytest.mark.parametrize("start", [STARTED + NAMED, ""], ids=["whole boot", "excerpt"])
def test_controller_of_nvme_over_fabrics_is_no_pci_device(status, start):
    timeout = "!nvme nvme1: I/O 7 QID 3 timeout, reset controller"
    log = start + logged(f"{timeout}|!nvme nvme1: Reconnecting in 10 seconds...")
    assert status(log) == OK
    assert status(log + logged(f"!nvme nvme1: pci function {DRIVE}|{timeout}", 2000.0)) == UNKNOWN


def test_dead_drive_is_not_hidden_by_a_remote_controller_that_gets_its_name(status):
    dead = logged("!nvme nvme1: Disabling device after reset failure: -19")
    assert status(dead + logged("!nvme nvme1: creating 12 I/O queues.", 9000.0)) == UNKNOWN


def test_timeout_expires_on_a_host_whose_log_is_quiet(host, tree):
    tree(drive())
    (host / "dmesg.txt").write_text(STARTED + logged("admin queue timeout"))
    for uptime, expected in (("960.00 1.00", UNKNOWN), ("9000.00 1.00", WARNING)):
        (host / "uptime").write_text(uptime)
        assert check("--for", "nagios")[0] == expected


def test_flood_of_other_errors_does_not_hide_silence(status):
    flood = "|".join(["PLOGI failure"] * 300)
    assert status(STARTED + logged(f"{flood}|controller is dead|{flood}")) == UNKNOWN


def test_any_error_counts_right_after_a_recovery_by_the_kernel(status):
    recovery = (
        f"!pcieport {PORT}: AER: Uncorrected (Fatal) error received: {DRIVE}|"
        f"!pcieport {PORT}: AER: device recovery successful"
    )
    log = STARTED + logged(recovery)
    assert [status(log + logged("cannot set up queues", at)) for at in (930.0, 5000.0)] == [UNKNOWN, OK]


NEVER_STARTED = [
    "Failed to enable the function (-22)|probe with driver acme failed with error -22",
    f"cannot find any sensor|!acme: probe of {DRIVE} failed with error -95",
    "unable to access the device: you might be running a broken BIOS|probe with driver acme failed with error -12",
    "device is not accessible|probe with driver acme failed with error -19",
    "can't setup: -110|probe with driver acme failed with error -110",
    "BAR 0: can't reserve [mem 0x1000-0x1fff]|probe with driver acme failed with error -16",
    "Fatal error during GPU init",
    "secure processor: command 1 failed, rc -5",
]


@pytest.mark.parametrize("messages", NEVER_STARTED)
def test_function_that_never_worked_is_a_warning(status, messages):
    assert status(BOOT + FOUND + logged(messages, 9.0)) == WARNING


def test_driver_may_decline_a_function_at_any_time(status):
    assert status(BOOT + FOUND + logged(NEVER_STARTED[0])) == WARNING


@pytest.mark.parametrize(
    "earlier",
    [
        logged("eth0: NIC Link is Up", 8.0),
        logged(f"PCIe link lost|!pci {DRIVE}: [1234:0001] type 00 class 0x020000", 8.0),
    ],
    ids=["it worked", "it was lost"],
)
def test_failed_probe_of_a_function_that_had_started_is_critical(status, earlier):
    assert status(BOOT + FOUND + earlier + logged("probe with driver acme failed with error -110", 20.0)) == CRITICAL


def test_late_probe_that_gets_no_response_is_critical(status):
    assert status(STARTED + logged("probe with driver acme failed with error -110")) == CRITICAL


LOCKUP = "!watchdog: BUG: soft lockup - CPU#3 stuck for 22s! [tar:77]"


@pytest.mark.parametrize(
    ("log", "expected"),
    [
        (logged(f"{LOCKUP}|!RIP: 0010:btrfs_search_slot+0x10/0x60 [btrfs]"), OK),
        (logged("!BUG: kernel NULL pointer dereference|!RIP: 0010:nfs_read+0x10/0x60 [nfs]"), OK),
        (logged(f"{LOCKUP}|!RIP: 0010:ext4_find_extent+0x10/0x60"), OK),
        (logged(LOCKUP) + NEXT_DAY, OK),
        (logged(f"{LOCKUP}|!RIP: 0010:acme_poll+0x10/0x60 [acme]") + logged("MTU is now 9000", 1200.0), UNKNOWN),
        (logged(f"{LOCKUP}|! acme_poll+0x10/0x60 [acme]|! xfs_read+0x10/0x60 [xfs]"), UNKNOWN),
        (logged("!Internal error: synchronous external abort: 96000210") + NEXT_DAY, UNKNOWN),
        (logged("!general protection fault: 0000 [#1] SMP|!RIP: 0010:__schedule+0x10/0x60"), OK),
        (logged("!BUG: kernel NULL pointer dereference|!RIP: 0010:uvc_read+0x10/0x60 [uvcvideo]"), OK),
        (logged("!Kernel panic - not syncing: Attempted to kill init!"), OK),
        (logged("!Kernel panic - not syncing: Fatal machine check"), UNKNOWN),
    ],
    ids=[
        "file system",
        "oops",
        "built in",
        "survived",
        "in the driver",
        "driver below a file system",
        "bus abort",
        "core kernel",
        "driver of no function",
        "init",
        "machine check",
    ],
)
def test_crash_is_reported_only_if_it_may_concern_a_device(status, log, expected):
    assert status(STARTED + log) == expected


def test_timeout_without_an_address_counts_in_an_excerpt_and_for_a_known_driver(status):
    assert status(logged("!acme: Boot code hanged")) == UNKNOWN
    assert status(STARTED + logged("!acme: Boot code hanged")) == UNKNOWN


def test_gpu_that_cannot_enlarge_its_bar_works(status):
    assert status(STARTED + logged("![drm] Not enough PCI address space for a large BAR.", 9.5)) == OK


@pytest.mark.parametrize(
    "message",
    [
        "host reset: FAILED scmd(0x00000000a1)",
        "controller is marked as unrecoverable",
        "Reset attempt failed. Can not reset the device",
        "heartbeat failure, taking this port offline",
        "Failed to re-enable device after reset",
        "fan failure has caused the driver to shutdown the card",
        "global fatal error 0x60, requiring os reboot to recover",
    ],
)
def test_failure_that_the_driver_calls_final_does_not_expire(status, message):
    assert status(STARTED + logged(message) + NEXT_DAY) in {UNKNOWN, CRITICAL}


@pytest.mark.parametrize(
    "message",
    [
        "eth0: Hardware Error",
        "eth0: Parity errors detected in blocks:",
        "PSP resume failed",
        "Error detected in the adapter",
    ],
)
def test_error_of_the_function_itself_is_reported(status, message):
    assert status(STARTED + logged(message)) in {UNKNOWN, CRITICAL}


def test_function_that_dies_soon_after_the_boot_has_started(status):
    assert status(STARTED + logged("controller is dead", 100.0)) == UNKNOWN


NO_VF_SPACE = "not enough MMIO resources for SR-IOV"
UNREADABLE = "!pci {}: unknown header type 7f, ignoring device"
FAILED_VF_REQUESTS = [
    NO_VF_SPACE,
    f"{NO_VF_SPACE}|pci_enable_sriov failed : -12",
    f"{NO_VF_SPACE}|[drm] *ERROR* Failed to enable 7 VFs (-ENOMEM)",
    "can't enable 32 VFs (bus 04 out of range of [bus 03])|Failed to enable SR-IOV: -12",
    "Not enough resources for 96 VFs, err -28",
    f"{UNREADABLE.format(f'{str(DRIVE)[:-1]}2')}|acme_sriov_enable: failed with -5",
]


@pytest.mark.parametrize("start", [STARTED, ""], ids=["whole boot", "excerpt"])
@pytest.mark.parametrize("messages", FAILED_VF_REQUESTS)
def test_failed_request_for_vfs_is_only_a_note(status, start, messages):
    log = start + logged(messages)
    assert status(log) == OK
    assert [finding.kind for finding in diagnose_text(log).findings] == ["sriov_without_resources"]


@pytest.mark.parametrize(
    "messages",
    [
        "Adapter removed|Failed to enable SR-IOV: -5",
        f"{NO_VF_SPACE}|probe with driver acme failed with error -12",
        "Failed to enable SR-IOV: firmware not responding",
        "Failed to enable SR-IOV: -110",
        f"{UNREADABLE.format(DRIVE)}|Failed to enable SR-IOV: -5",
    ],
)
def test_failed_request_for_vfs_hides_no_fault_of_the_physical_function(status, messages):
    assert status(STARTED + logged(messages)) != OK
