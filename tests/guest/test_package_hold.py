"""A tool under `holdfast hold` outlives restarts, freezes, upgrades and the stop of the Debian package's services."""

import time
from pathlib import Path
from typing import Final

import pytest

from holdfast.shared.protocol.fabric import Mode

from . import debian
from .conftest import SLOTS
from .guest import Guest
from .test_bed import CARD_1, CARD_2, SLOT_1, SLOT_2

pytestmark = [pytest.mark.long_guest, pytest.mark.campaign, pytest.mark.timeout(3600)]
PARAMETERS: Final = "boot=systemd"
DEVICES: Final = (*SLOTS, "e1000e,bus=slot2,id=slot2-card,romfile=")
_FROZEN_S: Final = 60
_ENABLES: Final = 0x1028  # Slot Control: link change, hotplug interrupt and presence change enables
_EVENT_ENABLES: Final = 0x1008
# Arguments: port, directory. It samples the port for two minutes and until the test is done, then resets the card.
_TOOL: Final = """
sample() {
    bound=$(test -e /sys/bus/pci_express/devices/$1:pcie004/driver && echo pciehp || echo none)
    echo $(setpci -s $1 CAP_EXP+18.w) $bound >> $2/samples
}
end=$(($(date +%s) + 120))
until [ -e $2/finish ] && [ $(date +%s) -ge $end ]; do sample $1 $2; sleep 1; done
setpci -s $1 BRIDGE_CONTROL=40:40; sleep 0.01; setpci -s $1 BRIDGE_CONTROL=0:40; sleep 0.2
sample $1 $2
touch $2/finished
"""


class HeldTool:
    """A running `holdfast hold` with its tool."""

    def __init__(self, guest: Guest, port: str, card: str) -> None:
        self._guest, self._port, self._card = guest, port, card
        self._before = self._state()
        self._directory = directory = guest.run("mktemp -d -p /run")
        command = f'exec holdfast hold {card} --drivers unbind --wait 60 -- sh -c "$TOOL" tool {port} {directory}'
        self.client = guest.start(f"{command} > {directory}/output 2>&1", TOOL=_TOOL)
        started = f"until [ -e {directory}/samples ]; do kill -0 {self.client.pid} || exit; sleep 1; done"
        assert guest.start(f"timeout 240 sh -c '{started}'").wait(300)[0] == 0, self.output()

    def output(self) -> str:
        return self._guest.run(f"cat {self._directory}/output; journalctl -n 60 -u 'holdfast*' --no-pager")

    def finish(self) -> None:
        """Let the tool finish. Check that the port was masked in every sample, and is restored afterwards."""
        guest = self._guest
        guest.run(f"touch {self._directory}/finish")
        waiting = guest.start(f"timeout 180 sh -c 'until [ -e {self._directory}/finished ]; do sleep 1; done'")
        assert waiting.wait(240)[0] == 0, f"the tool did not finish: {self.output()}"
        samples = [line.split() for line in guest.run(f"cat {self._directory}/samples").splitlines()]
        assert {(int(control, 16) & _EVENT_ENABLES, bound) for control, bound in samples} == {(0, "none")}
        guest.eventually(lambda: self._state() == self._before, f"the restored port ({self._before})")

    def _state(self) -> tuple[object, ...]:
        guest = self._guest
        enables = int(guest.run(f"setpci -s {self._port} CAP_EXP+18.w"), 16) & _ENABLES
        bar = guest.run(f"setpci -s {self._card} BASE_ADDRESS_0")
        hotplug = guest.service_driver(f"{self._port}:pcie004")
        return enables, hotplug, guest.inode(self._card), bar


@pytest.fixture(scope="module")
def package(guest: Guest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    built = debian.build(tmp_path_factory.mktemp("package"))
    debian.set_up(guest, built, Mode.GUARD)
    return built


def test_tools_finish_through_a_restart_a_freeze_and_an_upgrade(guest: Guest, package: Path) -> None:
    """The client of one hold is frozen with the services; that of the other is killed first."""
    tool, orphan = HeldTool(guest, SLOT_1, CARD_1), HeldTool(guest, SLOT_2, CARD_2)
    guest.run(f"kill -KILL {orphan.client.pid}")

    first = debian.main_pids(guest)
    guest.run("systemctl --no-block restart holdfast.target")
    guest.eventually(lambda: not first & debian.main_pids(guest), "the restart")
    debian.wait_for_services(guest)

    # After 30 s systemd's watchdog kills and restarts the frozen services. NATS and the client stay frozen.
    frozen = " ".join((*debian.main_pids(guest), str(tool.client.pid)))
    guest.run(f"kill -STOP {frozen}")
    time.sleep(_FROZEN_S)
    guest.run(f"kill -CONT {frozen} || true")
    debian.wait_for_services(guest)

    before_upgrade = debian.main_pids(guest)
    debian.install(guest, package)
    debian.wait_for_services(guest)
    assert not before_upgrade & debian.main_pids(guest)

    tool.finish()
    assert tool.client.wait()[0] == 0, tool.output()
    orphan.finish()
    guest.eventually(lambda: guest.driver(CARD_1) == guest.driver(CARD_2) == "e1000e", "the rebound drivers")


@pytest.mark.usefixtures("package")
def test_stopping_the_services_waits_for_the_tool_and_then_restores_the_port(guest: Guest) -> None:
    tool = HeldTool(guest, SLOT_1, CARD_1)
    stop = guest.start("systemctl stop holdfast.target")
    guest.eventually(lambda: debian.main_pids(guest) == {"0"}, "the stop of the services")
    tool.finish()
    assert stop.wait()[0] == 0
    ports = "systemctl show --property ActiveState --value holdfast-ports"
    guest.eventually(lambda: guest.run(ports) == "inactive", "the stop of holdfast-ports")

    # Only the coordinator completes pending callbacks, so the driver stays unbound until the next start.
    guest.run("systemctl --no-block start holdfast.target")
    debian.wait_for_services(guest)
    guest.eventually(lambda: guest.driver(CARD_1) == "e1000e", "the rebound driver")
