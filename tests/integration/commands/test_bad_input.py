"""Bad messages and names give a clear error with advice and no traceback, and nothing is changed or lost."""

import json
from typing import Any, Final

import msgspec
import pytest

from holdfast import __version__
from holdfast.shared.base.errors import ExitCode
from holdfast.shared.pcie import Address
from holdfast.shared.protocol import RESTART_ADVICE, SERVICE_PROTOCOL_VERSION, subjects, to_builtins
from holdfast.shared.protocol.fabric import ConfigSpaceDump, DumpConfigSpace, DumpReply
from tests.integration.bench import Bench, simulated_stack_fixture
from tests.integration.campaign import some_of
from tests.integration.cli import Cli
from tests.integration.invariants import assert_kept
from tests.integration.raw_client import raw_client_for
from tests.simulated import simulated
from tests.topologies import card, port

pytestmark = simulated("module")

bench = simulated_stack_fixture(port(13, dpc=True, slot={"number": 13}) + card(13, flr=True))

PORT: Final = Address.parse("0000:00:0d.0")
DRIVE: Final = Address.parse("0000:0d:00.0")
ABSENT: Final = "0000:77:00.0"

FROM_SERVICE: Final = {"v": SERVICE_PROTOCOL_VERSION, "release": __version__}
INTERNAL_REQUESTS: Final = (
    "recover", f"{DRIVE.token}.call_driver",
    "fabric.coordinator.open", "fabric.coordinator.roll", "fabric.coordinator.beat", "fabric.coordinator.take_over",
    "fabric.coordinator.close", "fabric.hotplug.open", "fabric.aer.acknowledge",
)  # fmt: skip
REQUESTS: Final = (
    "inject", "reset", "hold", "release", "break", "lift",
    "fabric.read", "fabric.look", "fabric.dump", "fabric.leases", "fabric.topology",
    f"{PORT.token}.slot.power_off", f"{PORT.token}.slot.power_on", f"{PORT.token}.slot.status", *INTERNAL_REQUESTS,
)  # fmt: skip
MALFORMED: Final = (
    (b"", "malformed"),
    (b"nonsense", "malformed"),
    (b'{"v": 1', "malformed"),
    (b'{"v": 1, "nobody_knows": true}', "malformed"),
    (b'{"v": "one"}', "malformed"),
    (b"\x81\xa1v", "malformed"),  # a map that ends too early
    (b"\xc1", "malformed"),  # the one byte that msgpack never uses
    (b'{"v": 99}', "version"),
    (b"\x81\xa1v\x63", "version"),  # the same in msgpack
)


async def snapshot(bench: Bench) -> dict[str, Any]:
    """Return the state that bad input must not change."""
    images = []
    for function in (PORT, DRIVE):
        reply = await bench.request(subjects.fabric(bench.host, "dump"), DumpConfigSpace(function=function), DumpReply)
        assert isinstance(reply, ConfigSpaceDump)
        images.append(reply.config)
    leases = await bench.leases()
    return {
        "images": images,
        "registry": to_builtins(await bench.registry()),
        "open": [lease.ref for lease in leases.leases],
        "retired": [retired.lease for retired in leases.retired],
    }


def assert_error_mentions(err: str, *fragments: str) -> None:
    """Assert that an error contains these fragments, and no traceback."""
    assert "Traceback" not in err, err
    for text in fragments:
        assert text in err, err


# --- Messages ---


@pytest.mark.parametrize("subject", REQUESTS)
async def test_malformed_request_is_refused_and_changes_nothing(bench: Bench, subject: str) -> None:
    before = await snapshot(bench)
    async with raw_client_for(bench) as client:
        is_internal = subject in INTERNAL_REQUESTS
        for payload, reason in MALFORMED:
            if is_internal and b"nobody_knows" in payload:
                payload = json.dumps(json.loads(payload) | FROM_SERVICE).encode()  # noqa: PLW2901
            reply = await client.request(f"pcie.{bench.host}.{subject}", payload)
            assert reply, f"{subject} {payload!r}: no answer"
            as_json = payload.startswith(b"{")
            refused = json.loads(reply) if as_json else msgspec.msgpack.decode(reply)
            assert (refused["type"], refused["reason"]) == ("refused", reason), (payload, refused)
            assert refused["message"], payload
            if reason == "version" and is_internal:
                assert RESTART_ADVICE in refused["message"], refused
            elif reason == "version":
                assert "99" in refused["message"], refused
                assert "version 1" in refused["message"], refused
    assert await snapshot(bench) == before


async def test_malformed_request_error_names_the_field(bench: Bench) -> None:
    async with raw_client_for(bench) as client:
        for subject, request, named in (
            ("inject", {"what": "explode", "target": str(PORT)}, "`what`"),
            ("inject", {"what": "remove", "target": "yonder"}, "'yonder' is not a PCI address"),
            ("inject", {"what": "remove"}, "`target`"),
            ("fabric.dump", {"function": 7}, "7 is not a PCI address"),
            ("reset", {"function": str(DRIVE), "colour": "red"}, "`colour`"),
        ):
            reply = await client.request(f"pcie.{bench.host}.{subject}", request)
            assert reply is not None
            assert named in json.loads(reply)["message"], reply


@pytest.mark.parametrize(
    ("subject", "body", "reason", "named"),
    [
        ("break", {}, "malformed", "`lease`"),
        ("break", {"lease": 7}, "malformed", "$.lease"),
        ("break", {"lease": "x-1", "by": 3}, "malformed", "$.by"),
        ("break", {"lease": "x-1", "force": True}, "malformed", "`force`"),
        ("break", {"lease": "x-nobodys"}, "unknown_lease", "x-nobodys"),
        ("lift", {}, "malformed", "`port`"),
        ("lift", {"port": 7}, "malformed", "$.port"),
        ("lift", {"port": str(PORT), "by": None}, "malformed", "$.by"),
        ("lift", {"port": ABSENT}, "unknown_port", ABSENT),
        ("lift", {"port": str(DRIVE)}, "unknown_port", f"use its port, {PORT}"),
        ("lift", {"port": str(PORT)}, "policy", "not quarantined"),
        ("hold", {"port": str(PORT), "accept": "revision"}, "malformed", "$.accept"),
        ("hold", {"port": str(PORT), "accept": ["colour"]}, "malformed", "`colour`"),
        ("hold", {"port": str(PORT), "quiet_errors": "yes"}, "malformed", "$.quiet_errors"),
        ("hold", {"port": str(PORT), "max_s": -1}, "malformed", "`max_s`"),
        ("hold", {"port": str(PORT)}, "malformed", "`client`"),
        ("hold", {"port": str(PORT), "client": "a key in plain text"}, "malformed", "$.client"),
        ("release", {"lease": "x-nobodys", "key": "a key"}, "unknown_lease", "x-nobodys"),
        ("fabric.operator.beat", {"lease": "x-nobodys", "key": "a key"}, "unknown_lease", "x-nobodys"),
        ("reset", {"function": str(DRIVE), "method": "kick"}, "malformed", "`kick`"),
        ("reset", {"function": str(DRIVE), "method": ["flr"]}, "malformed", "$.method"),
        ("plan", {"function": str(DRIVE), "domain": 1}, "malformed", "$.domain"),
        ("reset", {"function": str(DRIVE), "domain": "yes"}, "malformed", "$.domain"),
        ("reset", {"function": str(DRIVE), "lease": "x-nobodys"}, "unknown_lease", "x-nobodys"),
        ("reset", {"function": str(PORT)}, "unsupported", "is a bridge"),
        ("plan", {"function": str(PORT)}, "unsupported", "is a bridge"),
    ],
)
async def test_invalid_operator_request_is_refused_and_changes_nothing(
    bench: Bench, subject: str, body: dict[str, Any], reason: str, named: str
) -> None:
    before = await snapshot(bench)
    async with raw_client_for(bench) as client:
        reply = await client.request(f"pcie.{bench.host}.{subject}", body)
    assert reply is not None
    refused = json.loads(reply)
    assert (refused["type"], refused["reason"]) == ("refused", reason), refused
    assert named in refused["message"], refused
    assert await snapshot(bench) == before


async def test_malformed_notifications_and_events_stop_no_service(bench: Bench) -> None:
    before = await snapshot(bench)
    async with raw_client_for(bench) as client:
        for payload, _ in MALFORMED:
            await client.publish(subjects.irq(bench.host, PORT), payload)
            for what in ("lease.opened", "lease.closed", "recovery.closed", "device.removed"):
                await client.publish(subjects.event(bench.host, PORT, what), payload)
        await client.flush()
    async with assert_kept(bench, str(PORT), resets=False):
        code, _, err = await Cli(bench).run("reset", str(DRIVE), "--method", "flr")
        assert code == 0, err
    code, out, err = await Cli(bench).run("history", str(PORT), "--json")
    assert code == 0, err
    assert json.loads(out.splitlines()[-1])["host"] == bench.host
    after = await snapshot(bench)
    assert (after["images"], after["registry"], after["open"]) == (before["images"], before["registry"], before["open"])


# --- Names ---


async def test_request_for_unknown_host_has_no_responders(bench: Bench) -> None:
    async with raw_client_for(bench) as client:
        assert await client.request("pcie.nowhere.inject", {"what": "remove", "target": str(PORT)}) is None


@pytest.mark.parametrize(
    ("subject", "body"),
    [
        ("inject", {"what": "remove", "target": ABSENT}),
        ("reset", {"function": ABSENT}),
        ("hold", {"port": ABSENT, "client": "0" * 64}),
        ("recover", {"port": ABSENT, "cause": "dpc", **FROM_SERVICE}),
        ("fabric.dump", {"function": ABSENT}),
        ("fabric.read", {"operations": [{"verb": "read", "function": ABSENT}]}),
        ("fabric.look", {"port": ABSENT, "operations": []}),
        (
            "fabric.coordinator.open",
            {"id": "r-x", "port": ABSENT, "priority": 3, "cause": "dpc", "holder": "nobody", **FROM_SERVICE},
        ),
        ("0000-77-00-0.slot.power_off", {}),
        ("0000-0d-00-0.slot.power_off", {}),  # a function, not a slot
        ("nonsense.slot.status", {}),
    ],
)
async def test_unknown_port_is_refused_by_name_and_changes_nothing(
    bench: Bench, subject: str, body: dict[str, Any]
) -> None:
    before = await snapshot(bench)
    async with raw_client_for(bench) as client:
        reply = await client.request(f"pcie.{bench.host}.{subject}", body)
    assert reply is not None
    refused = json.loads(reply)
    assert refused["type"] == "refused"
    assert refused["reason"] in {"unknown_port", "unsupported"}
    assert any(name in refused["message"] for name in (ABSENT, str(DRIVE), "nonsense")), refused
    assert await snapshot(bench) == before


@pytest.mark.parametrize(
    ("arguments", "code", "named"),
    some_of(
        [
            (("reset", ABSENT, "--yes"), ExitCode.ABSENT, ABSENT),
            (("hold", "Slot(99)", "--", "true"), ExitCode.ABSENT, "Slot(99)"),
            (("dump", "3b:00"), ExitCode.USAGE, "'3b:00'"),
            (("inject", "remove", "00:1f.9"), ExitCode.USAGE, "'00:1f.9'"),
            (("lease", "show", ""), ExitCode.USAGE, "specify a lease ID"),
            (("lease", "break", "no-such-lease"), ExitCode.ABSENT, "no-such-lease"),
            (("quarantine", "release", str(PORT), "--yes"), ExitCode.ABSENT, "quarantine list"),
            (("quarantine", "release", "", "--yes"), ExitCode.USAGE, "not a valid port"),
            (("reset", str(PORT), "--dry-run"), ExitCode.POLICY, "is a bridge"),
            (("reset", ABSENT, "--dry-run"), ExitCode.ABSENT, ABSENT),
            (("hold", str(PORT), "--accept", "colour", "--", "true"), ExitCode.USAGE, "'colour'"),
            (("hold", str(PORT), "--max", "nan", "--", "true"), ExitCode.USAGE, "--max nan"),
            (("hold", str(PORT), "--max", "-1", "--", "true"), ExitCode.USAGE, "--max -1"),
            (("hold", str(PORT), "--before", " ", "--", "true"), ExitCode.USAGE, "--before is empty"),
            (("hold", str(PORT), "--", ""), ExitCode.USAGE, "the command is empty"),
            (("inject", "dpc", str(PORT), "--after", "inf"), ExitCode.USAGE, "--after"),
            (("audit", "--lspci", "nowhere.txt"), ExitCode.USAGE, "nowhere.txt"),
            (("audit", "--sysfs", "nowhere"), ExitCode.USAGE, "nowhere"),
            (("explain", "nowhere.txt"), ExitCode.USAGE, "nowhere.txt"),
            (("status", "--host", "nowhere"), ExitCode.UNREACHABLE, "'nowhere'"),
            (("status", "--host", "no where"), ExitCode.USAGE, "'no where'"),
        ],
        *range(0, 60, 3),
    ),
)
async def test_command_error_names_the_invalid_argument(
    bench: Bench, arguments: tuple[str, ...], code: ExitCode, named: str
) -> None:
    exit_code, out, err = await Cli(bench).run(*arguments)
    assert (exit_code, out) == (code, "")
    assert_error_mentions(err, named)
    assert len(err.splitlines()) == 1
