"""The AsyncAPI project's own parser accepts the document, and real messages match its schemas.

npm installs the parser into a cache outside the repository. Without node, npm or a network the tests are skipped.
"""

import json
import os
import shutil
import subprocess
import tempfile
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import pytest

from holdfast.services.console import asyncapi
from holdfast.shared.pcie import Address, Capabilities, Function, Identity, Topology
from holdfast.shared.pcie.registers import DeviceType, SlotCapabilities
from holdfast.shared.protocol import Message, Reason, Refused, encode, fabric, requests
from holdfast.shared.protocol.events import Event, EventType
from holdfast.shared.protocol.released_names import released_name
from tests.node import require_node

pytestmark = pytest.mark.system

PARSER: Final = "@asyncapi/parser@3.6.6"
CHECK: Final = Path(__file__).parent / "asyncapi_check.mjs"
INSTALL_S: Final = 100.0
# The document targets 3.0.0, which all tools read. The note that 3.1.0 is newer is expected.
EXPECTED_DIAGNOSTICS: Final = {"asyncapi-latest-version"}

PORT: Final = Address.parse("0000:00:01.0")
CARD: Final = Address.parse("0000:01:00.0")
IDENTITY: Final = Identity(0x8086, 0x0A54, 0x010802, 0, 0, 0x55CD2E4150000001)
LEASE: Final = fabric.Lease(
    id="r-1", token=7, port=PORT, priority=fabric.Priority.RECOVERY, scope=fabric.Scope.LINK_RESET,
    role=fabric.Role.COORDINATOR,
    cause="dpc", holder="c-1", heartbeat_timeout_s=5.0,
    slots=(fabric.SavedSlot(port=PORT, enables=0x1008, surprise_down_masked=None),),
    functions=(
        fabric.SavedFunction(
            address=CARD, identity=IDENTITY, registers=(fabric.SavedRegister(4, 2, 0x506),), uncorrectable_status=0
        ),
    ),
    pending_cleanup=fabric.PendingCleanup(contained=(PORT,)),
)  # fmt: skip
FUNCTION: Final = Function(
    PORT, DeviceType.ROOT_PORT, IDENTITY, Capabilities(express=0x40),
    slot_capabilities=SlotCapabilities.HOTPLUG_CAPABLE | SlotCapabilities.ATTENTION_BUTTON,
)  # fmt: skip
EVENT: Final = Event(
    what=EventType.LINK_DOWN, host="lab", port=PORT, service="hotplug", seq=1, at=datetime(2026, 1, 1, tzinfo=UTC),
    data={"slot": 4, "presence": "absent"},
)  # fmt: skip
SAMPLES: Final[tuple[Message, ...]] = (
    fabric.Open(id="r-1", port=PORT, priority=fabric.Priority.RECOVERY, cause="dpc", holder="c-1"),
    fabric.Opened(lease=LEASE, preempted=("slot-1",)),
    fabric.LeaseList(leases=(LEASE,), retired=(fabric.RetiredLease(lease=LEASE.ref),)),
    fabric.Executed(values=(1, None)),
    fabric.ConfigSpaceDump(function=PORT, config=bytes(range(256))),
    fabric.HostTopology(topology=Topology((FUNCTION,))),
    Refused(reason=Reason.LEASE_CONFLICT, message="r-1 comes first", lease=LEASE.ref),
    requests.Inject(what=requests.Injection.DPC, target=PORT, card={"0": {"serial": 1}}, header=(1, 2, 3, 4)),
    requests.DriverCall(function=CARD, step=requests.DriverStep.RESUME),
    EVENT,
)
# One invalid field for each sample, to show that the schemas do not accept everything.
INVALID_CHANGES: Final[tuple[tuple[str, dict[str, Any]], ...]] = (
    ("Open", {"priority": 9}),
    ("Opened", {"type": "refused"}),
    ("LeaseList", {"leases": [1]}),
    ("Executed", {"values": ["one"]}),
    ("Enumerated", {"topology": {"functions": [{}]}}),
    ("Refused", {"reason": "because"}),
    ("Inject", {"count": None}),
    ("DriverCall", {"v": 1}),
    ("Fact", {"what": "link.sideways"}),
)


@pytest.fixture(scope="module")
def parser() -> Path:
    """Install the parser once, atomically, and return the directory that contains its node_modules."""
    require_node()
    caches = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    cache_dir = caches / "holdfast" / PARSER.replace("/", "-")
    if not (cache_dir / "node_modules").is_dir():
        cache_dir.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=cache_dir.parent) as staging:
            _install(Path(staging))
            shutil.rmtree(cache_dir, ignore_errors=True)
            Path(staging).rename(cache_dir)
            Path(staging).mkdir()  # for TemporaryDirectory to remove
    return cache_dir


def _install(directory: Path) -> None:
    command = ["npm", "install", "--prefix", str(directory), "--ignore-scripts", "--no-audit", "--no-fund",
               "--fetch-retries=0",
               "--no-package-lock", PARSER]  # fmt: skip
    try:
        subprocess.run(command, check=True, capture_output=True, text=True, timeout=INSTALL_S)
    except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as failed:
        pytest.skip(f"npm cannot install {PARSER} (offline?): {failed}")


def run_parser(parser: Path, directory: Path, text: str, samples: list[tuple[str, Any]]) -> dict[str, Any]:
    """Parse a document, validate the samples against its schemas, and return the report."""
    document, values = directory / "asyncapi.json", directory / "samples.json"
    document.write_text(text)
    values.write_text(json.dumps(samples))
    result = subprocess.run(
        ["node", str(CHECK), str(parser), str(document), str(values)], capture_output=True, text=True, check=True
    )
    report: dict[str, Any] = json.loads(result.stdout)
    return report


def as_json(message: Message) -> Any:
    return json.loads(encode(message, as_json=True))


@pytest.fixture(scope="module")
def parser_report(parser: Path, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    """The parser's report on our document and all samples, the valid ones first. This takes several seconds."""
    valid = [(released_name(type(message)), as_json(message)) for message in SAMPLES]
    invalid = [(name, {**dict(valid)[name], **change}) for name, change in INVALID_CHANGES]
    return run_parser(
        parser,
        tmp_path_factory.mktemp("asyncapi"),
        asyncapi.render_document(),
        [*valid, ("LinkDown", EVENT.data), *invalid],
    )


def test_document_has_no_errors_or_warnings(parser_report: dict[str, Any]) -> None:
    assert [
        diagnostic for diagnostic in parser_report["diagnostics"] if diagnostic["code"] not in EXPECTED_DIAGNOSTICS
    ] == []
    assert parser_report["operations"] == len(asyncapi.build_document()["operations"])


def test_parser_detects_a_broken_document(parser: Path, tmp_path: Path) -> None:
    broken = asyncapi.build_document()
    del broken["channels"]["fabric.read"]["parameters"]
    broken["operations"]["receive.fabric.read"]["reply"]["messages"] = [{"$ref": "#/channels/nowhere"}]
    report = run_parser(parser, tmp_path, json.dumps(broken), [])
    assert {diagnostic["severity"] for diagnostic in report["diagnostics"]} >= {0}


def test_real_messages_match_the_schemas(parser_report: dict[str, Any]) -> None:
    valid = parser_report["samples"][: -len(INVALID_CHANGES)]
    assert len(valid) == len(SAMPLES) + 1
    assert [error for _, error in valid if error is not None] == []


def test_invalid_messages_do_not_match_the_schemas(parser_report: dict[str, Any]) -> None:
    assert [name for name, error in parser_report["samples"][-len(INVALID_CHANGES) :] if error is None] == []
