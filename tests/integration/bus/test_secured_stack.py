"""The whole stack with one NATS user per service, over TLS.

Everything works as it does without keys, and a stolen key grants only the rights of its own service.
"""

import asyncio
import base64
import json
import ssl
import subprocess
import urllib.error
import urllib.request
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Final

import pytest
import pytest_asyncio

from holdfast.services.laboratory.stack.subprocess_stack import WEB_UI_PROCESS
from holdfast.shared.base.errors import ExitCode
from holdfast.shared.pcie import Address
from holdfast.shared.pcie import registers as r
from holdfast.shared.protocol import Reason, Refused, subjects
from holdfast.shared.protocol.events import EventType
from holdfast.shared.protocol.fabric import (
    Close,
    CloseReply,
    Execute,
    ExecuteReply,
    Open,
    Opened,
    OpenReply,
    Operation,
    Priority,
    Role,
    Scope,
    TakeOver,
    TakeOverReply,
    Verb,
)
from holdfast.shared.protocol.records import OwnershipRecord
from holdfast.shared.runtime import Bus, NotPermitted, public_key
from tests.integration.bench import READY_TIMEOUT_S, Bench, make_bench
from tests.integration.cli import Cli, wait_for_command
from tests.integration.conftest import TOPOLOGIES
from tests.integration.invariants import assert_kept, verdicts
from tests.integration.secured import make_keys

pytestmark = pytest.mark.asyncio(loop_scope="module")

PORT: Final = Address.parse("0000:00:02.0")
STORM_PORT: Final = "0000:00:02.0"  # recovered more than once
HUNG_FUNCTION: Final = "0000:02:00.0"  # below that port
FOREVER_S: Final = 3600.0  # a denial must not wait for the timeout
EXIT_DENIED: Final = 77
_RETRY_INTERVAL_S: Final = 0.2


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def secured(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Bench]:
    directory: Path = tmp_path_factory.mktemp("secured-fleet")
    keys = make_keys(directory / "keys")
    storm_limit = {"HOLDFAST_STORM_RECOVERIES": "1", "HOLDFAST_STORM_S": "3600"}  # a second recovery is a storm
    async with make_bench(
        (TOPOLOGIES / "bench.toml").read_text(), directory, keys=keys, environment=storm_limit
    ) as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def attacker(secured: Bench) -> AsyncIterator[Bus]:
    """A client with hotplug's key."""
    bus = await secured.connect("hotplug")
    yield bus
    await bus.close()


# --- Normal operation ---


async def test_p3_device_is_kept_and_viewer_may_read_its_history(secured: Bench) -> None:
    since = secured.mark()
    operator, viewer = Cli(secured), Cli(secured, user="viewer")
    async with assert_kept(secured, "00:01.0", resets=True):
        code, _, err = await operator.run("inject", "dpc", "00:01.0", "--reason", "uncorrectable")
        assert code == 0, err
        started = await secured.wait_event(EventType.RECOVERY_STARTED, "00:01.0", since=since)
        record = await secured.wait_closed("00:01.0", started.lease)
    assert verdicts(record) == {"0000:01:00.0": "kept"}
    for command in (["timeline"], ["logs"], ["lease", "show", record.lease]):
        code, out, err = await viewer.run(*command)
        assert code == 0, f"{command}: {err}"
        assert out


@pytest.mark.parametrize(
    "command",
    [
        "doctor",
        "status",
        "topology",
        "lease list",
        "history",
        "audit",
        "quarantine list",
        "dump 01:00.0",
        "reset 03:00.0 --dry-run",
    ],
)
async def test_viewer_may_run_every_read_only_command(secured: Bench, command: str) -> None:
    code, out, err = await Cli(secured, user="viewer").run(*command.split())
    assert (code, bool(out)) == (0, True), err


async def test_a_viewer_may_watch(secured: Bench) -> None:
    watching = await Cli(secured, user="viewer").start("watch", "--json")
    assert watching.stdout is not None
    line = asyncio.create_task(watching.stdout.readline())
    try:
        while not line.done():
            await secured.inject("error", "03:00.0", names=["RxErr"])
            await asyncio.wait({line}, timeout=_RETRY_INTERVAL_S)
        assert json.loads(line.result())["host"] == "lab"
    finally:
        watching.kill()
        await watching.wait()


async def test_an_operator_may_reset_hold_and_switch_slots(secured: Bench) -> None:
    operator = Cli(secured)
    for command in (
        ["reset", "03:00.0", "--dry-run"],
        ["reset", "03:00.0", "--yes"],
        ["hold", "00:03.0", "--", "true"],
        ["hold", "00:03.0", "--accept", "revision", "--disable-error-reporting", "--", "true"],
        ["power", "off", "00:05.0", "--yes"],
        ["power", "on", "00:05.0"],
        ["dump", "03:00.0"],
        ["log-level", "dpc", "debug"],
    ):
        code, _, err = await operator.run(*command)
        assert code == 0, f"{command}: {err}"


async def test_p6_other_operator_cannot_reset_in_a_hold_and_sees_its_holder(secured: Bench) -> None:
    since = secured.mark()
    command = await Cli(secured).start("hold", "00:03.0", "--", "sh", "-c", "read go", stdin=subprocess.PIPE)
    held = await secured.wait_event(EventType.LEASE_MASKED, "00:03.0", since=since)
    other = Cli(secured, {"HOLDFAST_LEASE": str(held.lease)})
    code, _, err = await other.run("reset", "03:00.0", "--yes")
    assert (code, "hold's key" in err, "held by operator (hold " in err) == (ExitCode.HELD, True, True), err
    assert command.stdin is not None
    command.stdin.write(b"go\n")
    _, _, err = await wait_for_command(command)
    assert "0000:03:00.0 kept" in err


async def test_only_operator_may_break_a_lease_or_release_a_quarantine(secured: Bench) -> None:
    breaking, releasing = ("lease", "break", "--yes"), ("quarantine", "release", "--yes")
    await secured.hang_driver(HUNG_FUNCTION, "error_detected", name="mlx5_core")
    lease = await trigger_containment(secured)
    await assert_viewer_denied(secured, *breaking, lease)
    await Cli(secured).run(*breaking, lease)
    assert (await secured.wait_closed(STORM_PORT, lease)).lease == lease
    broken = await secured.wait_event(EventType.RECOVERY_BROKEN, STORM_PORT)
    assert broken.lease == lease
    await secured.unhang_driver(HUNG_FUNCTION, name="mlx5_core")

    record = await secured.wait_closed(STORM_PORT, await trigger_containment(secured))
    assert set(verdicts(record).values()) == {"quarantined"}
    await assert_viewer_denied(secured, *releasing, STORM_PORT)
    assert (await secured.leases()).quarantines
    code, _, err = await Cli(secured).run(*releasing, STORM_PORT)
    assert code == 0, err
    assert not (await secured.leases()).quarantines


async def trigger_containment(secured: Bench) -> str:
    """Trigger DPC on the port, and return the lease of the recovery."""
    since = secured.mark()
    await secured.inject("dpc", STORM_PORT, reason="uncorrectable")
    started = await secured.wait_event(EventType.RECOVERY_STARTED, STORM_PORT, since=since)
    assert started.lease is not None
    return started.lease


@pytest.mark.parametrize(
    "command",
    [
        ["inject", "remove", "00:05.0"],
        ["reset", "03:00.0", "--yes"],
        ["hold", "00:03.0", "--", "true"],
        ["hold", "00:03.0", "--accept", "revision", "--disable-error-reporting", "--", "true"],
        ["log-level", "dpc", "debug"],
        ["power", "off", "00:04.0", "--yes"],
    ],
)
async def test_viewer_is_denied_every_change_at_once(secured: Bench, command: list[str]) -> None:
    await assert_viewer_denied(secured, *command)


async def assert_viewer_denied(secured: Bench, *command: str) -> None:
    end = command.index("--") if "--" in command else len(command)
    options = ("--timeout", str(FOREVER_S))
    code, _, err = await Cli(secured, user="viewer").run(*command[:end], *options, *command[end:])
    assert code == EXIT_DENIED, err
    assert "permission denied by NATS" in err


# --- The limits of hotplug's key ---


def open_request(lease: str, rank: Priority, reach: Scope) -> Open:
    return Open(id=lease, port=PORT, priority=rank, cause="theft", holder="thief", scope=reach)


async def send_command(bus: Bus, role: Role, name: str, message: Any, reply: Any) -> Any:
    return await bus.request(subjects.command("lab", role, name), message, reply, timeout_s=FOREVER_S)


@pytest.mark.parametrize(
    ("name", "message", "reply"),
    [
        ("open", open_request("stolen", Priority.RECOVERY, Scope.LINK_RESET), OpenReply),
        ("execute", Execute(token=1, sequence=1, operations=()), ExecuteReply),
        ("take_over", TakeOver(id="stolen", holder="thief"), TakeOverReply),
        ("close", Close(token=1), CloseReply),
    ],
)
async def test_p7_a_stolen_hotplug_key_cannot_command_as_the_coordinator(
    attacker: Bus, name: str, message: Any, reply: Any
) -> None:
    with pytest.raises(NotPermitted):
        await send_command(attacker, Role.COORDINATOR, name, message, reply)


async def test_p1_a_stolen_hotplug_key_cannot_open_a_recovery(secured: Bench, attacker: Bus) -> None:
    for rank in (Priority.RECOVERY, Priority.HOLD, Priority.USER):
        refused = await send_command(
            attacker, Role.HOTPLUG, "open", open_request("stolen", rank, Scope.LINK_RESET), OpenReply
        )
        assert isinstance(refused, Refused)
        assert refused.reason is Reason.ROLE_NOT_ALLOWED
    assert not [lease for lease in (await secured.leases()).leases if lease.id == "stolen"]


@pytest.mark.parametrize(
    ("register", "bit"),
    [(r.BRIDGE_CONTROL, r.BridgeControl.SECONDARY_BUS_RESET), (r.LINK_CONTROL, r.LinkControl.LINK_DISABLE)],
)
async def test_p1_a_stolen_hotplug_key_cannot_write_a_reset_bit(
    secured: Bench, attacker: Bus, register: r.Register, bit: int
) -> None:
    request = open_request(f"slot-theft-{bit}", Priority.SLOT_OPERATION, Scope.NO_MASK)

    async def try_open() -> Opened | None:
        # Refused while hotplug has a lease.
        reply = await send_command(attacker, Role.HOTPLUG, "open", request, OpenReply)
        return reply if isinstance(reply, Opened) else None

    opened = await secured.eventually(try_open, "a lease for the thief")
    express = (await secured.topology()).get(PORT).capabilities.express
    base = 0 if register is r.BRIDGE_CONTROL else express
    write = Operation(
        verb=Verb.READ_MODIFY_WRITE,
        function=PORT,
        offset=base + register.offset,
        width=register.width,
        value=int(bit),
        mask=int(bit),
    )
    refused = await send_command(
        attacker,
        Role.HOTPLUG,
        "execute",
        Execute(token=opened.lease.token, sequence=1, operations=(write,)),
        ExecuteReply,
    )
    assert isinstance(refused, Refused)
    value = await secured.read(PORT, register, base)
    assert value is not None
    assert not value & int(bit)
    await send_command(attacker, Role.HOTPLUG, "close", Close(token=opened.lease.token), CloseReply)


def inbox(secured: Bench, user: str) -> str:
    seed = Path(secured.stack.credential_environment(user)["HOLDFAST_NATS_CREDENTIAL"]).read_bytes().strip()
    return subjects.inbox_prefix(public_key(seed))


@pytest.mark.parametrize("asker", ["coordinator", "aer", "dpc"])
async def test_p7_stolen_hotplug_key_cannot_reply_for_another_service(
    secured: Bench, attacker: Bus, asker: str
) -> None:
    with pytest.raises(NotPermitted):
        await attacker.request(f"{inbox(secured, asker)}.one.two", Close(token=1), CloseReply, timeout_s=FOREVER_S)


@pytest.mark.parametrize("what", [EventType.RECOVERY_CLOSED, EventType.LEASE_CLOSED, EventType.CONTAINMENT_RELEASED])
async def test_p10_a_stolen_hotplug_key_cannot_forge_an_outcome(attacker: Bus, what: EventType) -> None:
    with pytest.raises(NotPermitted):
        await attacker.request(subjects.event("lab", PORT, what), Close(token=1), CloseReply, timeout_s=FOREVER_S)


async def test_stolen_hotplug_key_cannot_write_journal_or_foreign_ownership(attacker: Bus) -> None:
    forged = OwnershipRecord(owner="thief", heartbeat=1)
    for key in (subjects.recovery_key("lab", PORT), subjects.owner_key("lab", "coordinator")):
        with pytest.raises(NotPermitted):
            await attacker.put(key, forged, revision=0)


@pytest.mark.parametrize("demands", ["PASSWORD", "CLIENTS"])
async def test_web_ui_runs_as_viewer_and_requires_password_or_certificate(secured: Bench, demands: str) -> None:
    keys = secured.stack.state_dir.parent / "keys"
    pem_file = keys.parent / "page.pem"  # also valid as a client certificate
    pem_file.write_bytes((keys / "server.pem").read_bytes() + (keys / "server-key.pem").read_bytes())
    secured.stack.service_environments[demands] = {
        "HOLDFAST_PAGE": "127.0.0.1:0",
        "HOLDFAST_PAGE_CERTIFICATE": str(pem_file),
        f"HOLDFAST_PAGE_{demands}": str(keys / "page.password" if demands == "PASSWORD" else keys / "ca.pem"),
    }
    url = json.loads(await (await secured.stack.spawn(WEB_UI_PROCESS, demands)).wait_ready(READY_TIMEOUT_S))["url"]
    password = (keys / "page.password").read_text().strip()

    def fetch_port_event(password: str, certificate: Path | None) -> str:
        ssl_context = ssl.create_default_context(cafile=keys / "ca.pem")
        if certificate is not None:
            ssl_context.load_cert_chain(certificate)
        basic_auth = base64.b64encode(f"me:{password}".encode()).decode()
        request = urllib.request.Request(f"{url}/events", headers={"Authorization": f"Basic {basic_auth}"})  # noqa: S310
        with urllib.request.urlopen(request, timeout=READY_TIMEOUT_S, context=ssl_context) as response:  # noqa: S310
            return next(str(line, "utf-8") for line in response if b'"port/lab/' in line)

    with pytest.raises(OSError, match=r"401|without response|certificate|EOF|reset") as refused:
        await asyncio.to_thread(fetch_port_event, "guessed", None)
    if isinstance(refused.value, urllib.error.HTTPError):
        refused.value.close()
    assert f'"port/lab/{PORT}"' in await asyncio.to_thread(fetch_port_event, password, pem_file)
