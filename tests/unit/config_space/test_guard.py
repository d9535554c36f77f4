"""Which requests the guard lets a card get. The clock advances only while the guard sleeps."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast.shared.config_space.guard import ConfigGuard, GuardedFunction
from holdfast.shared.config_space.layout import DPC
from holdfast.shared.pcie import registers as reg
from tests.unit.fabric import fake_hardware as fake

FIRST_DWORD = (0, 4)
ONES = b"\xff"


class Function(GuardedFunction):
    def __init__(self, kind, parent=None, **fields):
        super().__init__(parent)
        self.image = bytearray(fake.make_config_space(kind, **fields).to_bytes())
        self.reads = []  # the time, the offset and the length of each
        self.hides_outages = False

    def must_watch_link(self):
        return self.hides_outages

    def set(self, offset, value, width=2):
        self.image[offset : offset + width] = value.to_bytes(width, "little")

    @property
    def ranges(self):
        return [read[1:] for read in self.reads]


class Host:
    """A root port, a switch, and a card."""

    def __init__(self):
        self.now = 100.0
        self.guard = ConfigGuard(lambda: self.now)
        self.root = Function(reg.DeviceType.ROOT_PORT, slot=fake.HOTPLUG)
        self.upstream = Function(reg.DeviceType.UPSTREAM_PORT, self.root)
        self.port = Function(reg.DeviceType.DOWNSTREAM_PORT, self.upstream, slot=fake.HOTPLUG)
        self.card = Function(reg.DeviceType.ENDPOINT, self.port)
        self.on_sleep = lambda: None

    def run(self, steps):
        data = None
        try:
            while True:
                step = steps.send(data)
                if isinstance(step, float):
                    self.now += step
                    self.on_sleep()
                    step = []
                for function, offset, length in step:
                    function.reads.append((self.now, offset, length))
                data = [bytes(function.image[offset : offset + length]) for function, offset, length in step]
        except StopIteration as end:
            return end.value

    def read_card(self, offset=0, length=reg.CONFIG_SPACE_SIZE):
        """Read the card a second after the last access, and record only that."""
        self.now += 1.0
        self.card.reads.clear()
        self.started_at = self.now
        return self.run(self.guard.read([(self.card, offset, length)]))[0]

    @property
    def wait_s(self):
        return self.card.reads[0][0] - self.started_at


@pytest.fixture(params=[False, True], ids=["first read", "known card"])
def host(request):
    host = Host()
    if request.param:
        host.read_card()
    return host


def test_a_ready_card_is_read_at_once_and_only_where_it_has_registers(host):
    host.card.image[0x800:] = ONES * 0x800
    assert host.read_card() == host.card.image[:0x800] + bytes(0x800)
    assert (host.wait_s, host.card.ranges[0]) == (0, FIRST_DWORD)
    assert max(offset + length for offset, length in host.card.ranges) == fake.DSN + 12


@pytest.mark.parametrize(
    ("ids", "start"),
    [(0xFFFF_0001, b"\x01\0"), (0xFFFF_FFFF, b""), (0, b""), (0xFFFF_0000, b""), (0x0000_FFFF, b"")],
    ids=["not ready", "ones", "zeros", "no vendor", "no device"],
)
def test_a_card_that_is_not_ready_is_asked_only_for_its_vendor_id(host, ids, start):
    host.card.set(0, ids, 4)
    assert host.read_card() == start.ljust(reg.CONFIG_SPACE_SIZE, ONES)
    assert host.card.ranges == [FIRST_DWORD]
    assert host.read_card(reg.COMMAND.offset, 2) == ONES * 2
    assert host.card.ranges == [FIRST_DWORD]


@pytest.mark.parametrize("bridge", ["root", "port"])
@pytest.mark.parametrize(
    ("offset", "bit"),
    [
        (reg.BRIDGE_CONTROL.offset, reg.BridgeControl.SECONDARY_BUS_RESET),
        (fake.EXPRESS + reg.LINK_CONTROL.offset, reg.LinkControl.LINK_DISABLE),
        (fake.DPC_STATUS, reg.DpcStatus.TRIGGER),
    ],
    ids=["bus reset", "link disabled", "contained"],
)
def test_a_card_in_reset_gets_no_request_and_none_for_100_ms_afterwards(host, bridge, offset, bit):
    getattr(host, bridge).set(offset, bit)
    assert (host.read_card(0, 8), host.card.reads) == (ONES * 8, [])
    getattr(host, bridge).set(offset, 0)
    assert host.read_card(0, 8) == host.card.image[:8]
    assert host.wait_s >= 0.1


def test_a_latched_link_change_starts_the_100_ms_once(host):
    host.port.set(fake.SLOT_STATUS, fake.PRESENT | reg.SlotStatus.LINK_STATE_CHANGED)
    host.read_card()
    assert host.wait_s >= 0.1
    host.read_card()
    assert host.wait_s == 0


def test_a_link_whose_outage_would_leave_no_trace_is_watched_first(host):
    host.port.hides_outages = True
    host.read_card()
    assert host.wait_s >= 0.1


def test_a_card_whose_link_keeps_dropping_counts_as_not_ready(host):
    def flap():
        host.port.image[fake.SLOT_STATUS + 1] ^= reg.SlotStatus.LINK_STATE_CHANGED >> 8

    flap()
    host.on_sleep = flap
    assert (host.read_card(0, 4), host.card.reads) == (b"\x01\0\xff\xff", [])


def test_a_card_gets_no_request_for_100_ms_after_its_flr(host):
    host.read_card()
    host.guard.note_write(host.card, fake.EXPRESS + reg.DEVICE_CONTROL.offset, b"\0\x80")
    written_at = host.now
    host.card.reads.clear()
    host.run(host.guard.read([(host.card, 0, 2)]))
    assert host.card.reads[0][0] >= written_at + 0.1


@pytest.mark.parametrize(
    ("offset", "value", "width"),
    [
        (fake.EXPRESS + 1, fake.EXPRESS, 1),
        (fake.EXPRESS + 1, 0x10, 1),
        (fake.DSN, fake.AER << 20 | 3, 4),
        (fake.DSN, 0x40 << 20 | 3, 4),
        (fake.DSN, 0xFFC << 20 | 3, 4),
    ],
    ids=["loop", "into the header", "extended loop", "below extended space", "the last dword"],
)
def test_a_damaged_capability_list_ends_the_read(offset, value, width):
    host = Host()
    host.card.set(offset, value, width)
    host.card.set(0xFFC, 0x0B, 4)  # a vendor-specific capability, whose length would be beyond the end
    assert host.read_card()[: fake.DSN + 12] == host.card.image[: fake.DSN + 12]
    assert host.run(host.guard.find_capability(host.card, DPC)) == 0
    assert len(host.card.reads) < 30


@given(st.randoms(use_true_random=True))
def test_any_content_is_read_within_config_space_and_in_bounded_time(rng):
    host = Host()
    host.card.image[8:] = rng.randbytes(reg.CONFIG_SPACE_SIZE - 8)
    host.card.image[reg.CAPABILITY_POINTER], host.card.image[0x40] = 0x40, reg.CapabilityId.EXPRESS
    assert len(host.read_card()) == reg.CONFIG_SPACE_SIZE
    assert all(length > 0 and offset + length <= reg.CONFIG_SPACE_SIZE for offset, length in host.card.ranges)
