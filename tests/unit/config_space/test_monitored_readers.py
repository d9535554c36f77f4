"""The readers of a real host obey the hardware's rules, on generated hosts whose links drop while they read."""

import random
from functools import partial

import msgspec
import pytest

from holdfast.services.console.offline.sysfs import read_function, read_sysfs_tree
from holdfast.services.laboratory.simulation.generator.topologies import generate_topology
from holdfast.services.machine.topology.loader import parse_topology
from holdfast.shared.config_space import sysfs
from holdfast.shared.linux import read_card_functions
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as reg
from holdfast.shared.protocol.requests import Inject, Injection
from tests.simulated import ExactLoop

from .monitored_sysfs import MonitoredSysfs

SEEDS = range(12)


@pytest.fixture
def make_host(tmp_path, monkeypatch):
    def make(seed):
        rng = random.Random(seed)  # noqa: S311 - to repeat a run
        tables = generate_topology(rng)
        ports = [table for table in tables if "bus" in table and "slot" not in table]
        return MonitoredSysfs(  # nothing can enable DPC in a port without extended config space
            tmp_path / str(seed),
            parse_topology(msgspec.toml.encode({"function": tables}).decode()),
            loop,
            monkeypatch,
            small={Address.parse(table["address"]) for table in tables if not table.get("dpc") and rng.random() < 0.4},
            suspended={Address.parse(table["address"]) for table in ports if rng.random() < 0.3},
        )

    loop = ExactLoop()
    yield make
    loop.close()


def read_during_outages(host, seed):
    """Run every reader again and again, while links drop and cards start slowly."""
    rng = random.Random(seed)  # noqa: S311 - to repeat a run
    awake = [function for function in host.functions if function.address not in host.asleep]
    ports = [function for function in awake if function.port is not None and function.children]
    polled = [
        sysfs.PolledRegister(host.directory(port), port.caps.express + reg.LINK_STATUS.offset, 2) for port in ports
    ]
    readers = [
        partial(read_sysfs_tree, host.devices, low_impact=True),
        partial(read_card_functions, host.devices),
        *(partial(sysfs.wait_for_resets, [host.directory(item)]) for item in awake if not item.spec.is_bridge),
    ]
    for port in rng.sample(ports, min(len(ports), 3)):
        flap = Inject(what=Injection.LINK_FLAP, target=port.address, after_s=rng.random() / 5, for_s=rng.random() / 3)
        host.machine.inject(flap)
        for _ in range(12):
            rng.choice((*readers[:2], rng.choice(readers)))()
            for register in polled:
                register.read()
            host.sleep(rng.random() / 10)


@pytest.mark.parametrize("seed", SEEDS)
def test_no_rule_is_broken_and_nothing_is_woken(make_host, seed):
    host = make_host(seed)
    read_during_outages(host, seed)
    assert not host.machine.monitor.violations
    assert not host.woken


@pytest.mark.parametrize("seed", SEEDS)
def test_every_function_is_read_whole(make_host, seed):
    host = make_host(seed)
    for function in host.functions:
        directory = host.directory(function)
        config = read_function(directory).config
        assert len(config) == (directory / "config").stat().st_size
        assert config[: reg.HEADER_SIZE] == function.config_space.to_bytes(0, reg.HEADER_SIZE)


def test_a_reader_that_ignores_the_link_is_found(make_host, monkeypatch):
    monkeypatch.setattr(sysfs._SysfsFunction, "_find_parent", lambda _: None)
    hosts = ((make_host(seed), seed) for seed in SEEDS)
    assert any(read_during_outages(host, seed) or host.machine.monitor.violations for host, seed in hosts)


def test_a_scan_that_watches_suspended_ports_is_found(make_host, monkeypatch):
    monkeypatch.setattr(sysfs._SysfsFunction, "is_suspended", lambda _: False)
    assert any(read_card_functions(host.devices) is None or host.woken for host in map(make_host, SEEDS))
