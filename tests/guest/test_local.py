"""`--local` on a real kernel with nothing else running. `pytest -s` shows its cost beside a shell script."""

import statistics
import sys

import pytest

from holdfast.shared.base.errors import ExitCode

from .holdfast import REPOSITORY, precompile
from .links import LinkPorts
from .manual_reset import MANUAL_SCRIPT, RESET
from .packages import UnavailableError
from .slots import CARD_1, SLOT_1, reset_with_setpci

pytestmark = pytest.mark.timeout(900)
HOLDFAST = f"{sys.executable} -m holdfast.services.console"
HOLD = f"{HOLDFAST} hold --local {CARD_1} --drivers unbind --"
# Resets the card when it is told to, like a firmware tool at the end of its work.
TOOL = f"sh -c 'touch /run/started; until [ -e /run/go ]; do sleep 0.2; done; {RESET}; touch /run/done'"
PCIEHP = f"{SLOT_1}:pcie004"
MEASURE = (
    "import os, sys, time; began = time.monotonic(); _, status, used = os.wait4(os.posix_spawnp('sh', sys.argv[1:], "
    "os.environ), 0);"
    " print(status, time.monotonic() - began, used.ru_maxrss)"
)


@pytest.fixture(scope="module")
def link(guest, kernel):
    precompile()
    try:
        ports = LinkPorts(guest, kernel, SLOT_1)
    except UnavailableError as missing:
        pytest.skip(str(missing))
    ports.enumerate()
    return ports


@pytest.fixture(autouse=True)
def card(guest, link):  # noqa: ARG001 - the card is behind that port
    guest.run("rm -f /run/started /run/go /run/done")
    guest.eventually(lambda: guest.driver(CARD_1) == "e1000e", "the card's driver")


def start(guest, command, **environment):
    return guest.start(f"exec {command}", PYTHONPATH=str(REPOSITORY), **environment)


def run(guest, command, **environment):
    return start(guest, command, **environment).wait()


def exists(guest, path):
    return guest.start(f"test -e {path}").wait()[0] == 0


def own_processes(guest):
    return guest.run("pgrep -af '[s]ervices\\.|[s]hared\\.keeper|[J]ANITOR' || true")


def start_tool(guest):
    hold = start(guest, f"{HOLD} {TOOL} >/run/hold.log 2>&1")
    guest.eventually(lambda: exists(guest, "/run/started"), "the tool starts")
    return hold


def finish_tool(guest):
    guest.run("touch /run/go")
    guest.eventually(lambda: exists(guest, "/run/done"), "the tool finishes")


def assert_restored(guest, device):
    assert guest.inode(CARD_1) == device
    assert guest.driver(CARD_1) == "e1000e"
    assert guest.service_driver(PCIEHP) == "pciehp"
    assert own_processes(guest) == ""
    assert not exists(guest, "/sys/kernel/tracing/instances/holdfast")


def test_a_local_hold_keeps_a_card_that_linux_alone_loses(guest):
    lost = guest.inode(CARD_1)
    reset_with_setpci(guest, SLOT_1)
    guest.eventually(lambda: guest.inode(CARD_1) not in {lost, None}, "Linux replaces the device")
    guest.eventually(lambda: guest.driver(CARD_1) == "e1000e", "its driver")
    device = guest.inode(CARD_1)
    code, output = run(guest, f"{HOLD} sh -c '{RESET}'")
    assert code == 0, output
    assert_restored(guest, device)


def test_a_local_reset_keeps_the_card(guest):
    device = guest.inode(CARD_1)
    code, output = run(guest, f"{HOLDFAST} reset --local {CARD_1} --method bus")
    assert code == 0, output
    assert_restored(guest, device)


def test_the_tool_finishes_and_the_port_is_restored_after_the_command_is_killed(guest):
    device, hold = guest.inode(CARD_1), start_tool(guest)
    assert run(guest, f"{HOLDFAST} reset --local {CARD_1}")[0] == ExitCode.HELD  # never two fabrics
    guest.run(f"kill -KILL {hold.pid}; sleep 25")  # longer than the cleanup needs to start and to expire a lease
    assert guest.service_driver(PCIEHP) is None
    finish_tool(guest)
    guest.eventually(lambda: own_processes(guest) == "", "the cleanup exits")
    assert_restored(guest, device)


def test_check_reports_and_audit_repairs_what_a_crash_has_left(guest):
    device, hold = guest.inode(CARD_1), start_tool(guest)
    guest.run(f"kill -KILL $(pgrep -P {hold.pid}) {hold.pid}")  # the janitor and the keeper as well
    finish_tool(guest)
    assert guest.service_driver(PCIEHP) is None
    code, output = run(guest, f"{HOLDFAST} check --json")
    assert (code, "abandoned_lease" in output) == (ExitCode.FAILED, True), output
    assert run(guest, f"{HOLDFAST} hold --local {CARD_1} --dry-run")[0] == ExitCode.HELD
    assert guest.service_driver(PCIEHP) is None
    _, output = run(guest, f"{HOLDFAST} audit --fix --local")
    assert "cleaning up" in output
    assert_restored(guest, device)
    assert "abandoned_lease" not in run(guest, f"{HOLDFAST} check --json")[1]


def test_without_root_or_a_writable_state_directory_nothing_is_touched(guest):
    device = guest.inode(CARD_1)
    code, output = run(guest, f"setpriv --reuid 65534 --regid 65534 --clear-groups {HOLD} touch /tmp/ran")
    assert (code, len(output.splitlines())) == (ExitCode.DENIED, 1), output
    guest.run("mkdir -p /run/frozen; mount -t tmpfs -o ro none /run/frozen")
    code, output = run(guest, f"{HOLD} touch /tmp/ran", HOLDFAST_LEDGER="/run/frozen/ledger")
    assert (code, len(output.splitlines())) == (ExitCode.USAGE, 1), output
    assert not exists(guest, "/tmp/ran")  # noqa: S108 - in the guest
    assert_restored(guest, device)


def test_time_and_memory_are_measured_beside_a_script(guest):
    device = guest.inode(CARD_1)
    guest.run(f"cat > /run/script <<'END'\n{MANUAL_SCRIPT}\nEND\necho \"exec {HOLD} sh -c '{RESET}'\" > /run/local")
    samples = {"local": [], "script": []}
    for _ in range(3):
        for name, measurements in samples.items():
            _, output = run(guest, f'{sys.executable} -IS -c "{MEASURE}" sh /run/{name} 2>/dev/null')
            status, seconds, kib = output.split()[-3:]
            assert status == "0", output
            measurements.append((float(seconds), int(kib) / 1024))
    for name, measurements in samples.items():
        seconds, mib = map(statistics.median, zip(*measurements, strict=True))
        print(f"{name}: {seconds:.2f} s, largest process {mib:.0f} MiB")  # noqa: T201
    assert_restored(guest, device)


def test_a_card_that_is_pulled_during_the_hold_is_reported_and_its_slot_works_again(guest, link):
    hold = start_tool(guest)
    link.act("pull", SLOT_1)
    finish_tool(guest)
    assert hold.wait()[0] == ExitCode.ABSENT, guest.run("cat /run/hold.log")
    guest.eventually(lambda: own_processes(guest) == "", "every process exits")
    assert guest.service_driver(PCIEHP) == "pciehp"
    assert CARD_1 not in guest.functions()
    link.act("seat", SLOT_1)
    guest.eventually(lambda: guest.driver(CARD_1) == "e1000e", "the driver of the reseated card")


@pytest.mark.parametrize(
    ("work", "keeps_hold"),
    [(f"setpci -s {CARD_1} INTERRUPT_LINE=0:0", True), ("true < /dev/cpu_dma_latency", True), ("date", False)],
    ids=["config space", "a node that sysfs ties to no card", "other work"],
)
def test_only_a_daemon_that_opens_the_card_again_and_again_keeps_the_hold(guest, work, keeps_hold):
    daemon = f"for n in $(seq 30); do {work}; sleep 1; done; touch /run/done; exec sleep 600"
    guest.run(f"echo '{daemon}' > /run/daemon")
    tool = "setsid sh /run/daemon > /dev/null 2>&1 & echo $! > /run/daemon.pid"
    options = "--drivers keep --daemon-wait 5 --after 'test ! -e /run/done || echo finished in the hold'"
    code, output = run(guest, f"{HOLDFAST} hold --local {CARD_1} {options} -- sh -c '{tool}'")
    guest.run("kill $(cat /run/daemon.pid)")

    assert (code, "finished in the hold" in output) == (ExitCode.OVERDUE, keeps_hold), output
