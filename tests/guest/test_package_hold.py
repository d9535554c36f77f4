"""A tool under `holdfast hold` outlives restarts, freezes, upgrades and the stop of the Debian package's services."""

import time
from pathlib import Path
from typing import Final

import pytest

from holdfast.shared.protocol.fabric import Mode

from . import debian
from .conftest import SLOTS
from .guest import Guest
from .held_tool import HeldTool
from .slots import CARD_1, CARD_2, SLOT_1, SLOT_2

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(3600)]
PARAMETERS: Final = "boot=systemd"
DEVICES: Final = (*SLOTS, "e1000e,bus=slot2,id=slot2-card,romfile=")
_FROZEN_S: Final = 60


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
