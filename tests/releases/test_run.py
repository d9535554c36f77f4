"""The files that an earlier release has left in /run open whole, because an upgrade does not reboot the host."""

import json
from pathlib import Path

import msgspec
import pytest

from holdfast import __version__
from holdfast.services.console.check import acknowledgements, bindings, error_scan, lost_devices, state_files
from holdfast.services.fabric.linux.protect.orders import ORDERS_FORMAT, parse_orders
from holdfast.services.kernel import drivers
from holdfast.services.kernel.linux_host import LinuxHost
from holdfast.services.kernel.recovery_store import RecoveryStore
from holdfast.shared.linux import PciSysfs
from holdfast.shared.protocol import to_builtins
from holdfast.shared.runtime import Settings
from tests.simulated import simulated
from tests.unit.kernel.rig import CARD, OTHER_CARD, OTHER_PORT, PORT, KernelRig

from . import extract
from .stored_files import contains

pytestmark = simulated()
CAPTURES = sorted((Path(__file__).parent / "run").iterdir())


@pytest.fixture(params=CAPTURES, ids=lambda file: file.name)
def run(request, tmp_path, monkeypatch):
    """The release's /run, in the boot in which it was captured."""
    extract(request.param, tmp_path / "run")
    (tmp_path / "boot_id").write_text("first\n")
    monkeypatch.setattr(state_files, "BOOT_ID_FILE", tmp_path / "boot_id")
    monkeypatch.setattr(state_files, "STATE_DIRECTORY", tmp_path / "run/holdfast-check")
    monkeypatch.setenv("HOLDFAST_RUN_DIR", str(tmp_path / "run/holdfast"))
    return tmp_path / "run"


def read(file):
    return json.loads(file.read_text())


async def test_the_kernel_service_continues_its_recovery_and_keeps_its_failures(run, tmp_path):
    directory, rig = run / "holdfast", KernelRig(tmp_path / "root")
    rig.bind(OTHER_CARD)
    kernel = LinuxHost(Settings(run_dir=directory), PciSysfs(rig.root))
    # A binding is named by an inode, which differs on this machine.
    (failed,), ((unknown, _),) = (read(directory / f"{name}-drivers.json").values() for name in ("failed", "unknown"))
    for file in directory.iterdir():
        text = file.read_text().replace(str(failed), str(kernel.binding_id(CARD)))
        file.write_text(text.replace(str(unknown), str(kernel.binding_id(OTHER_CARD))))
    old = read(directory / "recoveries.json")

    store = RecoveryStore(kernel)
    states = store.failures.read_states()
    assert (states.failed, [entry.function for entry in states.unknown]) == ((CARD,), [OTHER_CARD])
    assert [(recovery.port, recovery.is_running) for recovery in store.state.recoveries] == [(PORT, True)]
    store._store()
    if "version" in old:  # its name in 0.5.0
        old["format"] = old.pop("version")
    assert contains(read(directory / "recoveries.json"), old)


async def test_unbound_drivers_restarts_and_orders_open_whole(run):
    file = run / "holdfast/drivers.json"
    assert json.loads(msgspec.json.encode(to_builtins(drivers._load_unbound_drivers(file)))) == read(file)
    assert bindings.read_service_marks("restarted") == {CARD: read(run / f"holdfast/restarted-{CARD}.json")[1]}
    orders = parse_orders((run / "holdfast/watchdog.json").read_bytes())
    assert (orders.slots, orders.identities) == ((str(PORT), str(OTHER_PORT)), {str(CARD): {0: 0xA808144D}})


@pytest.mark.parametrize("run", [Path(__file__).parent / "run/7a81651d.tar.xz"], indirect=True)
async def test_the_files_that_are_new_in_0_7_0_open_whole(run):
    old = read(file := run / "holdfast-check/ended.json")
    state_files.save_list(*lost_devices._ENDS_FILE, state_files.load_list(*lost_devices._ENDS_FILE, lost_devices._End))
    assert (bool(old["ends"]), read(file)) == (True, old)
    old = read(file := run / "holdfast/watchdog.json")
    orders = json.loads(json.dumps(parse_orders(file.read_bytes())._asdict()))
    assert contains(orders | {"format": 2, "identities": orders["encoded_identities"]}, old)


@pytest.mark.parametrize("number", [3, 4, 5], ids=["0.8.0", "0.9.0", "0.10.0"])
async def test_earlier_orders_open_whole_and_new_ones_disarm_their_watchdog(number):
    """A watchdog exits when it reads a format above its own."""
    old = {
        "deadline": 110.0, "renewed_at": 100.0, "format": number, "slots": [str(PORT)],
        "identities": {str(CARD): {"0": 0xA808144D}}, "ranks": {}, "leased": {}, "fabric_pid": 7, "grace_s": 0.1,
        "is_hotplug_late": False, "recovering": [str(PORT)],
    }  # fmt: skip
    orders = json.loads(json.dumps(parse_orders(json.dumps(old).encode())._asdict()))
    assert contains(orders | {"format": number, "identities": orders["encoded_identities"]}, old)
    assert old["format"] < ORDERS_FORMAT


@pytest.mark.parametrize(("release", "slots"), [(__version__, (str(PORT),)), ("99.0.0", ())])
async def test_the_orders_of_another_release_disarm_the_watchdog(release, slots):
    orders = {"format": ORDERS_FORMAT, "release": release, "slots": [str(PORT)], "identities": {}}
    assert parse_orders(json.dumps(orders).encode()).slots == slots


@pytest.mark.parametrize(
    ("name", "key", "kind"),
    [
        (acknowledgements._FILE_NAME, acknowledgements._LIST_KEY, acknowledgements._Acknowledgement),
        (*lost_devices._LOSSES_FILE, lost_devices.LostFunction),
        (*error_scan._SAMPLES_FILE, error_scan._Sample),
    ],
)
async def test_the_state_of_check_opens_whole_and_gets_a_format(run, name, key, kind):
    old = read(file := run / "holdfast-check" / name)
    state_files.save_list(name, key, state_files.load_list(name, key, kind))
    new = read(file)
    (new_item,), (old_item,) = new.pop(key), old.pop(key)
    assert (contains(new_item, old_item), new) == (True, old | {"format": 1})
