"""Play a sequence in the storage guest, while its root mirror and a data drive are written."""

import sys
import time
from pathlib import Path

from tests.guest.links import set_parameters
from tests.guest.storage.bed import DATA, PLAIN, SWITCHED

from .sequences import BAYS, ERRORS

MEMBERS = (PLAIN, SWITCHED)
_DRIVES = [f"/sys/bus/pci/devices/{bay.function}" for bay in (*MEMBERS, DATA)]
_STOP_FILE = "/run/stop-writing"
_SETTLE_S = 8  # longer than the delay of any removal, except that of a card that stays not ready


def prepare(bed):
    """Mount the data drive, and start Holdfast."""
    disk = bed.find_disk(DATA)
    bed.run(f"mkfs.ext4 -qF {disk} && mount {disk} /mnt && dd if=/dev/zero of=/mnt/data bs=1M count=16 conv=fsync")
    bed.run("systemctl mask --runtime holdfast-monitor")  # it only costs emulated CPU time
    bed.protect()


def play(bed, steps):
    """Return the violations. A removal or a power cycle also ends the driver's binding."""
    guest, before = bed.guest, _read_bindings(bed)
    guest.run(f"touch {_STOP_FILE}")
    writers = guest.start(
        f"exec {sys.executable} -IS {Path(__file__).with_name('writers.py')} {_STOP_FILE} data mnt/data"
    )
    guest.run(f"while [ -e {_STOP_FILE} ]; do sleep 0.2; done")
    for step in steps:
        if _read_bindings(bed) == before:
            _play_step(bed, step)
    time.sleep(_SETTLE_S)
    guest.run(f"touch {_STOP_FILE}")
    lost, after = writers.wait()[1], _read_bindings(bed)
    return [
        *(f"{Path(drive).name} has lost its driver" for drive in _DRIVES if before[drive] != after[drive]),
        *([f"writes were lost: {lost}"] if lost != "0" else []),
        *([] if "[UU]" in guest.run("cat /proc/mdstat") else ["the mirror is degraded"]),
    ]


def _read_bindings(bed):
    return {drive: bed.guest.run(f"stat -c %i {drive}/driver || true") for drive in _DRIVES}


def _count_recoveries(bed):
    return int(bed.guest.run("dmesg | grep -c 'device recovery' || true"))


def _play_step(bed, step):
    """Errors begin only in protected slots, and no card has two events at once. Linux alone would lose it otherwise."""
    guest = bed.guest
    set_parameters(guest, "link_ports", in_band=step.is_in_band, timeout_ms=step.timeout_ms)
    pid = step.frozen and bed.run(f"systemctl show --value -p MainPID holdfast@{step.frozen}")
    recoveries = _count_recoveries(bed) + sum(event.kind in ERRORS for event in step.events)
    freeze = f"kill -STOP {pid}; (sleep {step.frozen_s}; kill -CONT {pid}) &" if step.frozen else ""
    restart = "nsenter -t 1 -m systemctl restart holdfast@fabric holdfast@hotplug" if step.restarts else ""
    lines = (line for event in step.events for line in _list_commands(bed.links, event))
    bed.wait_for_protection()
    guest.start("\n".join((freeze, *lines, restart, "wait"))).wait(400)
    guest.eventually(lambda: _count_recoveries(bed) >= recoveries, "the end of the recoveries")
    # After a reset of the switch, the kernel waits for no link or card below it.
    guest.run("; ".join(bed.links.command(action, SWITCHED.port) for action in ("train 0", "ready 0")))


def _list_commands(links, event):
    port, function = BAYS[event.bay]
    for action in filter(None, (event.firmware, f"train {event.training_ms}", f"ready {event.ready_ms}")):
        yield links.command(action, port)
    match event.kind:
        case "controller reset":
            yield f"echo 1 > $(echo /sys/bus/pci/devices/{function}/nvme/*/reset_controller) &"
        case "function reset":
            yield f"echo 1 > /sys/bus/pci/devices/{function}/reset &"
        case "busy":
            yield f"{links.command('busy 5000', port)}; sleep 5 &"
        case error:
            yield f"echo {event.callback_ms} > /sys/module/slow_nvme/parameters/detected_ms"
            yield f"{links.command(error, port)}; sleep 0.3"
