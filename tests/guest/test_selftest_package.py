"""`holdfast selftest` and `holdfast inject` from the installed package. The tests share a guest, and run in order."""

import json
import signal

import pytest

from holdfast.shared.base.errors import ExitCode
from holdfast.shared.protocol.fabric import Mode

from . import debian
from .links import set_parameters
from .packages import UnavailableError
from .recovery.bed import boot_recovery_bed
from .recovery.model import PORTS, Card, Platform
from .selftest_rig import RECORD, RUN_S, Selftest, at_step, install_injector, results_of

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(3600)]
STEPS = ("takeover", "kernel-reset", "hold", "bus-reset", "dpc", "fatal-error", "killed-client", "restored")
NIC, NVME, SLOW = Card.NIC, Card.NVME, Card.SLOW
NO_KERNEL_RESET = {"kernel-reset": "skipped"}  # for a driver without reset callbacks
SHORT = "--timeout 40"


@pytest.fixture(scope="module")
def bed(kernel, tmp_path_factory):
    directory = tmp_path_factory.mktemp("bed")
    package = debian.build(directory)
    try:
        with boot_recovery_bed(kernel, directory, parameters="boot=systemd") as booted:
            debian.prepare_and_install(booted.guest, package)
            install_injector(booted.guest, kernel)
            yield booted
    except UnavailableError as missing:
        pytest.skip(str(missing))


@pytest.fixture
def selftest(bed):
    bed.restore()
    return Selftest(bed.guest, "holdfast")


def all_passed(card):
    return dict.fromkeys(STEPS, "pass") | ({} if card is NVME else NO_KERNEL_RESET)


def interface_of(guest):
    return guest.run(f"ls /sys/bus/pci/devices/{NIC.function}/net")


def port_state(guest, card):
    registers = "CAP_EXP+18.w CAP_EXP+10.w BRIDGE_CONTROL ECAP_AER+8.l ECAP_DPC+6.w ECAP_DPC+8.b"
    values = [int(value, 16) for value in guest.run(f"setpci -s {card.port} {registers}").split()]
    values[-1] &= 1  # Trigger Status; the reason stays
    return values, guest.pciehp_ports(), guest.driver(card.function), guest.run("ls /dev | grep -c aer_inject || true")


def test_devices_in_use_are_listed_and_refused_and_nothing_is_touched(bed, selftest):
    guest = bed.guest
    with bed.in_use(NVME, NIC) as outcomes:
        messages = guest.dmesg()
        code, output = selftest.run("selftest --json")
        ports = {row["port"]: row for row in map(json.loads, output.splitlines())}
        assert code == 0
        assert "ext4 on nvme" in ports[NVME.port]["refused"]
        assert "is up" in ports[NIC.port]["refused"]
        assert (ports[SLOW.port]["refused"], [*ports[SLOW.port]["skipped"]]) == ("", ["kernel-reset"])
        for card in (NVME, NIC):
            code, output = selftest.run(f"selftest {card.function} --yes")
            assert (code, "in use" in output) == (ExitCode.POLICY, True), output
        code, output = selftest.run(f"selftest {SLOW.function}")
        assert (code, "add --yes" in output) == (ExitCode.USAGE, True), output
        assert "pci" not in guest.dmesg().removeprefix(messages)
        assert guest.run("ls /var/lib/holdfast 2>/dev/null || true") == ""
    assert all(outcome.intact for outcome in outcomes.values())
    guest.run(f"ip link set {interface_of(guest)} down")


@pytest.mark.parametrize("card", [NVME, NIC])
def test_it_passes_natively(selftest, card):
    code, _, steps = selftest.test(card.function)
    assert (code, results_of(steps)) == (0, all_passed(card))


def test_it_names_a_driver_that_does_not_recover(bed, selftest):
    device = f"/sys/bus/pci/devices/{SLOW.function}"
    use_driver = (
        f"echo $NAME > {device}/driver_override; echo {SLOW.function} > {device}/driver/unbind; "
        f"echo {SLOW.function} > /sys/bus/pci/drivers_probe"
    )
    bed.guest.run(use_driver, NAME="no_handlers")
    code, report, steps = selftest.test(SLOW.function, SHORT)
    bed.guest.run(use_driver, NAME="")
    assert code == ExitCode.FAILED
    assert steps["dpc"].startswith(f"fail: driver no_handlers of {SLOW.function} did not recover")
    assert results_of(steps)["fatal-error"] == "skipped"
    assert "NOT shown to be safe" in report["answer"]


def test_linux_alone_loses_the_slow_card(selftest):
    code, report, steps = selftest.test(SLOW.function, "--linux-alone")
    assert (code, results_of(steps)) == (0, all_passed(SLOW) | {"linux-alone": "pass"})
    assert report["answer"].endswith("It helps here: Linux alone lost the device in the same containment.")


def test_a_pulled_card_is_removed_and_comes_back(bed, selftest):
    process = selftest.begin(NVME.function, "--pull")
    bed.guest.start(f"{at_step('pull')}; sleep 10").wait(RUN_S)
    bed.links.act("pull", NVME.port)
    bed.guest.eventually(lambda: bed.guest.inode(NVME.function) is None, "the removal")
    bed.links.act("seat", NVME.port)
    bed.guest.eventually(lambda: NVME.port not in bed.pciehp_ports(), "the protection of the new card")
    pull, seat = (bed.links.command(action, NVME.port) for action in ("pull", "seat"))
    bed.guest.run(f"sleep 10; {pull}; sleep 1; {seat}")
    code, _, steps = selftest.finish(process)
    assert (code, results_of(steps)["pull"]) == (0, "pass")
    assert "and a quick reseat" in str(steps)


# Each is done once the kernel has recovered the containment of step `dpc`.
@pytest.mark.parametrize(
    ("damage", "repair", "finding"),
    [
        ("setpci -s {card} CACHE_LINE_SIZE=20", "setpci -s {card} CACHE_LINE_SIZE=0", "Cache Line Size of {card} was"),
        ("setpci -s {port} ECAP_DPC+6.w=0:3", "setpci -s {port} ECAP_DPC+6.w=1:3", "DPC is still disabled on {port}"),
        ("ip link set {name} name other0", "ip link set other0 name {name}", "{name} of {card} was renamed to other0"),
    ],
    ids=["register", "mask", "name"],
)
def test_it_names_what_is_not_restored(bed, selftest, damage, repair, finding):
    guest = bed.guest
    fields = {"card": NIC.function, "port": NIC.port, "name": interface_of(guest)}
    recovered = (
        "dmesg -C; until dmesg | /run/busybox grep -q 'recovery successful'; do /run/busybox usleep 100000; done"
    )
    guest.start(f"{recovered}; {damage.format(**fields)}")
    code, _, steps = selftest.test(NIC.function, SHORT)
    guest.run(repair.format(**fields))
    failed = [text for text in steps.values() if text.startswith("fail")]
    assert code == ExitCode.FAILED
    assert finding.format(**fields) in failed[0]


# The moment within each step at which it has changed the most. Step `restored` only reads.
DEEPEST = {
    "hold": f"[ $(setpci -s {NIC.port} CAP_EXP+10.b) = 10 ] || [ ! -e /sys/bus/pci/devices/{NIC.function}/driver ]",
    "bus-reset": f"[ ! -e /sys/bus/pci/devices/{NIC.function}/driver ]",
    "dpc": "dmesg | /run/busybox grep -q 'containment event'",
    "fatal-error": "dmesg | /run/busybox grep -q 'Injecting errors'",
    "killed-client": f"[ ! -e /sys/bus/pci/devices/{NIC.function}/driver ]",
    "pull": "sleep 5",
    "linux-alone": "[ $(dmesg | /run/busybox grep -c 'containment event') -ge 2 ]",
}


@pytest.mark.parametrize(
    ("step", "number"),
    [*((step, signal.SIGKILL) for step in DEEPEST), ("hold", signal.SIGTERM), ("fatal-error", signal.SIGINT)],
)
def test_killed_at_a_step_the_port_is_restored_and_the_next_run_names_the_step(bed, selftest, step, number):
    guest = bed.guest
    before = port_state(guest, NIC)
    guest.run("dmesg -C")
    process = selftest.begin(NIC.function, f"--{step}" if step in {"pull", "linux-alone"} else "")
    wait = f"{at_step(step)}; until {DEEPEST[step]}; do :; done"
    guest.start(f"{wait}; kill -{number:d} {process.pid}").wait(RUN_S)
    assert process.wait()[0] == 128 + number
    guest.eventually(lambda: not guest.run("pgrep -f '[s]ervices\\.(local|selftest)|[J]ANITOR' || true"), "the cleanup")
    guest.eventually(lambda: port_state(guest, NIC) == before, "the restored port")
    assert f"it was interrupted during step {step}" in selftest.run("selftest")[1]
    guest.run(f"rm {RECORD}")


def test_killed_during_the_kernels_reset_the_reset_methods_are_restored(bed, selftest):
    guest, methods = bed.guest, f"/sys/bus/pci/devices/{NVME.function}/reset_method"
    before = port_state(guest, NVME), guest.run(f"cat {methods}")
    process = selftest.begin(NVME.function)
    wait = f'{at_step("kernel-reset")}; until read -r now < {methods}; [ "$now" = bus ]; do :; done'
    guest.start(f"{wait}; kill -9 {process.pid}").wait(RUN_S)
    assert process.wait()[0] == 128 + signal.SIGKILL
    guest.eventually(lambda: not guest.run("pgrep -f '[s]ervices\\.(local|selftest)|[J]ANITOR' || true"), "the cleanup")
    guest.eventually(lambda: (port_state(guest, NVME), guest.run(f"cat {methods}")) == before, "the restored port")
    guest.run(f"rm {RECORD}")


def test_a_step_that_took_the_host_down_fails_without_being_repeated(bed, selftest):
    record = json.dumps({"port": NIC.port, "step": "dpc", "boot_id": "an earlier boot"})
    bed.guest.run(f"dmesg -C; echo '{record}' > {RECORD}")
    code, _, steps = selftest.test(NIC.function)
    assert (code, steps["dpc"].startswith("fail: the host went down")) == (ExitCode.FAILED, True)
    assert "containment event" not in bed.guest.dmesg()


def test_the_running_services_inject_only_at_listed_ports_and_record_the_operator(bed, selftest):
    guest = bed.guest
    guest.run(f"echo HOLDFAST_INJECT={NIC.port} >> /etc/holdfast/holdfast.conf")
    debian.start(guest, Mode.PROTECT)
    try:
        code, output = selftest.run(f"inject dpc {NVME.function}")
        assert (code, "HOLDFAST_INJECT" in output) == (ExitCode.POLICY, True), output
        code, _, steps = selftest.test(NIC.function)
        assert (code, results_of(steps)) == (0, all_passed(NIC))
        history = selftest.run(f"history {NIC.function}")[1]
        assert "operator injects DPC Software Trigger" in history
        assert "operator injects MalfTLP" in history
    finally:
        guest.run("systemctl stop holdfast.target holdfast-ports.service")
    guest.eventually(lambda: guest.pciehp_ports() == set(PORTS), "pciehp")


def test_firmware_first_causes_no_error_without_the_override(bed, selftest):
    bed.set_platform(Platform.FIRMWARE_FIRST)
    bed.guest.run("dmesg -C")
    code, _, steps = selftest.test(NVME.function)
    assert (code, results_of(steps)) == (0, dict.fromkeys(STEPS, "pass") | {"dpc": "skipped", "fatal-error": "skipped"})
    assert "--override firmware-first" in steps["dpc"]
    assert "containment event" not in bed.guest.dmesg()


@pytest.mark.parametrize("card", [NVME, NIC])
def test_firmware_first_passes_with_the_override(bed, selftest, card):
    set_parameters(bed.guest, "link_ports", edr=True)
    code, report, steps = selftest.test(card.function, "--override firmware-first")
    assert (code, results_of(steps)) == (0, all_passed(card) | {"fatal-error": "skipped"})
    assert any("EDR event received" in text for text in report["kernel_messages"])


def test_a_containment_that_the_firmware_keeps_to_itself_fails_and_is_released(bed, selftest):
    set_parameters(bed.guest, "link_ports", edr=False)
    before = port_state(bed.guest, NIC)
    code, _, steps = selftest.test(NIC.function, f"--override firmware-first {SHORT}")
    assert (code, "no recovery began" in steps["dpc"]) == (ExitCode.FAILED, True)
    assert (results_of(steps)["restored"], port_state(bed.guest, NIC)) == ("pass", before)


def test_lockdown_says_what_it_skips(bed, selftest):
    bed.set_platform(Platform.NATIVE)
    bed.guest.lock_down()
    code, report, steps = selftest.test(NVME.function)
    assert code == 0
    assert all("lockdown" in steps[step] for step in ("hold", "bus-reset", "dpc"))
    assert [results_of(steps)[step] for step in (*STEPS[:2], *STEPS[5:])] == ["pass"] * 5
    assert "not tested: hold; bus-reset; dpc" in report["answer"]
