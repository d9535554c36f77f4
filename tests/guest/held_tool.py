"""A tool that runs under `holdfast hold` in a guest with the installed package."""

from typing import Final

from .guest import Guest

_ENABLES: Final = 0x1028  # Slot Control: link change, hotplug interrupt and presence change enables
_EVENT_ENABLES: Final = 0x1008
_PRESENCE_ENABLE: Final = 0x0008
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
        # Without pciehp, the fabric sets the other two enables itself, and releases differ in which.
        return enables if hotplug else enables & _PRESENCE_ENABLE, hotplug, guest.inode(self._card), bar
