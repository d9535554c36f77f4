"""A state that `holdfast check` does not normally read, or cannot see, neither ends a failure nor prolongs one."""

import json
import re
import shutil

import pytest

from holdfast.shared.linux import _device_facts
from tests.unit.console.check.card_server import CRITICAL, DRIVE, FIRST, GPU, OK, SECOND, WARNING, status
from tests.unit.console.check.check_runner import check

CARD = "0000:44:00.0"
NIC, RADEON = (0x8086, 0x159B, 0x020000), (0x1002, 0x164E, 0x030000)
DECLINED = f"[    6.400000] amdgpu {SECOND}: probe with driver amdgpu failed with error -22\n"
NOMODESET = "[    0.020000] Kernel command line: ro nomodeset\n"


def write(server, files):
    for name, text in files.items():
        (file := server.directory(CARD) / name).parent.mkdir(parents=True, exist_ok=True)
        file.write_text(f"{text}\n")


@pytest.fixture
def replies(monkeypatch):
    """The replies of the drivers, by the kind of query."""
    by_kind = {}
    monkeypatch.setattr(_device_facts, "query_driver", lambda kind, *_: by_kind.get(kind, ""))
    monkeypatch.setattr(_device_facts, "_LIVE_SYSFS", "/")
    return by_kind


def test_a_dead_card_that_is_suspended_is_failed_until_it_responds(server):
    server.add(CARD, 14, GPU, "vfio-pci")
    working = (config := server.directory(CARD) / "config").read_bytes()
    config.write_bytes(b"\xff" * 256)
    assert status() == CRITICAL
    write(server, {"power/runtime_status": "suspended"})
    assert status() == CRITICAL
    config.write_bytes(working)
    assert status() == OK


def test_a_dead_rdma_port_is_failed_beside_a_representor_and_without_its_carrier(server, replies):
    server.add(CARD, 14, NIC, "ice")
    port = "infiniband/irdma0/ports/1"
    write(server, {f"{port}/link_layer": "Ethernet", f"{port}/gid_attrs/ndevs/0": "ens1"})
    write(server, {"net/ens1/operstate": "up", "net/ens1r0/operstate": "down"})
    replies["infiniband"] = "not responding"
    assert status() == CRITICAL
    write(server, {"net/ens1/operstate": "down"})
    assert status() == CRITICAL
    replies["infiniband"] = "DOWN"
    assert status() == OK


def test_a_dead_nic_stays_failed_while_it_is_down_but_not_in_another_namespace(server, replies):
    server.add(CARD, 14, NIC, "ice")
    write(server, {"net/ens1/flags": "0x1003", "net/ens1/ifindex": 2})
    replies["net"] = "detached"
    assert status() == WARNING
    (server.root / "uptime").write_text("1100 0")
    assert status() == CRITICAL
    write(server, {"net/ens1/flags": "0x1002"})
    assert status() == CRITICAL
    shutil.rmtree(server.directory(CARD) / "net/ens1")  # a container has taken the new interface
    assert status() == OK


@pytest.mark.parametrize("is_polled", [False, True])
def test_a_dead_drive_that_vfio_has_claimed_is_failed_until_it_is_started(server, is_polled):
    server.add(CARD, 14, DRIVE, "nvme")
    server.set_controller(CARD, "dead")
    assert status() == CRITICAL
    server.remove(CARD)
    server.add(CARD, 14, DRIVE, "vfio-pci")
    mastering = (config := server.directory(CARD) / "config").read_bytes()
    config.write_bytes(mastering[:4] + bytes(2) + mastering[6:])
    assert status() == CRITICAL
    assert "start its VM or program" in check("--json")[1]
    if is_polled:
        config.write_bytes(mastering)
    else:
        write(server, {"msi_irqs/40": "msix"})
    assert status() == OK


def test_a_revived_gpu_is_to_be_opened_and_not_reset_again(server):
    server.add(CARD, 14, GPU, "nvidia")
    write(server, {"msi_irqs/40": "msi"})
    (server.directory(CARD) / "config").write_bytes(b"\xff" * 256)
    assert status() == CRITICAL
    server.remove(CARD)
    server.add(CARD, 14, GPU, "nvidia")
    assert re.findall(r'"command": ?"(.*?)"', check("--json")[1]) == ["nvidia-smi -pm 1"]


@pytest.mark.parametrize(("model", "expected"), [((0x1000, 0xE6, 0x010700), CRITICAL), ((0x1E0F, 7, 0x010802), OK)])
def test_only_a_drive_replaces_a_dead_drive_from_another_slot(server, model, expected):
    server.add(CARD, 14, DRIVE, "nvme")
    server.set_controller(CARD, "dead")
    assert status() == CRITICAL
    server.remove(CARD)
    server.add("0000:55:00.0", 15, model)
    assert status() == expected


def test_a_declined_gpu_stays_healthy_when_the_log_loses_the_command_line(server):
    server.boot((FIRST, 10), (SECOND, 11, RADEON, None), log=NOMODESET + DECLINED)
    assert status() == OK
    (server.root / "dmesg.txt").write_text(DECLINED)
    assert status() == OK


@pytest.mark.parametrize(("option", "expected"), [("nomodeset", OK), ("amdgpu.modeset=0", OK), ("quiet", CRITICAL)])
def test_a_declined_gpu_that_0_6_has_recorded_as_failed(server, option, expected):
    server.boot((FIRST, 10), (SECOND, 11, RADEON, None))
    assert status() == OK
    stored = json.loads(server.list.read_text())
    stored["cards"][-1] |= {"unstarted": [0], "failed_by": "check"}
    server.list.write_text(json.dumps(stored))
    (server.root / "cmdline").write_text(f"ro {option}\n")
    assert status() == expected
