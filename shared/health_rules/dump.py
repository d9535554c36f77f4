"""The reader for config images: those of an lspci dump or of a sysfs tree. It names whatever they lack."""

from collections.abc import Iterator
from typing import Final

from holdfast.shared.base.errors import UsageError
from holdfast.shared.health import Health
from holdfast.shared.health.remedies import RemedyTarget
from holdfast.shared.pcie import Address, parse_function
from holdfast.shared.pcie import registers as reg

from .evaluate import evaluate
from .findings import AuditFinding, make_note, make_unknown
from .image import HostDump
from .observation import HostObservation
from .views import FunctionView, FunctionViews, connect_views

_CONVENTIONAL_CONFIG_BYTES: Final = reg.EXTENDED_START
_INVALID_VENDOR_ID: Final = 0xFFFF
_DUMP_ADVICE: Final = "run `lspci -xxxx` as root"


def observe_dump(dump: HostDump, *, live: bool = False, is_whole_host: bool = False) -> HostObservation:
    """Return the observation of a dump. For the options, see `FunctionView`."""
    decoded = ((image, parse_function(image.address, image.padded_config, None)) for image in dump.images)
    views = connect_views(
        (FunctionView(function, image, live, is_whole_host=is_whole_host) for image, function in decoded if function),
        map(Address.parse, dump.functions),
    )
    silent = (image for image in dump.images if image.address not in views)
    withheld = tuple(map(Address.parse, dump.withheld))
    return HostObservation(
        functions={address: view.function for address, view in views.items()},
        views=views,
        remedy_target=RemedyTarget(is_local=True),
        unanswered=(*(image.address for image in silent if not _is_virtual_function(image.config)), *withheld),
        not_ready=frozenset(image.address for image in dump.images if image.is_not_ready),
        withheld=frozenset(withheld),
        gaps=tuple(_list_gaps(dump, views)),
    )


def require_checkable(source: str, dump: HostDump, observation: HostObservation) -> None:
    """Raise Failure if a dump has too little data for any check."""
    if dump.has_only_64_byte_headers and all(
        finding.health in {Health.HEALTHY, Health.UNKNOWN} for finding in evaluate(observation).findings
    ):
        message = "only the 64-byte headers are present, so slots, links and errors cannot be checked"
        raise UsageError(f"{source}: {message}; run `lspci -vvv` or `lspci -xxxx` as root")


def _list_gaps(dump: HostDump, views: FunctionViews) -> Iterator[AuditFinding]:
    has_extended_space = any(len(view.image.config) == reg.CONFIG_SPACE_SIZE for view in views.values())
    for view in views.values():
        yield from _check_truncation(view, has_extended_space=has_extended_space)
        yield from _check_decoded_text(view)
    for function, why in dump.unreadable_reasons.items():
        yield make_unknown(function, "unread", f"not read ({why})")
    for function, why in dump.superseded.items():
        yield make_note(function, "unread", why)
    for function in dump.cut:
        yield make_unknown(function, "cut", "its text in the dump is cut", _DUMP_ADVICE)
    for function in dump.suspended:
        yield make_note(function, "suspended", "not read, because that might wake it")


def _check_truncation(view: FunctionView, *, has_extended_space: bool) -> Iterator[AuditFinding]:
    """Yield a finding if the image is too short for some checks. `has_extended_space`: another image has 4096 bytes."""
    length = len(view.image.config)
    has_capabilities = (view.read_register(reg.STATUS) or 0) & reg.Status.CAPABILITIES_LIST
    if length < reg.HEADER_SIZE or (length < _CONVENTIONAL_CONFIG_BYTES and has_capabilities):
        unchecked = "slot, link, AER and DPC"
    elif length < reg.CONFIG_SPACE_SIZE and view.function.capabilities.express:
        unchecked = "AER and DPC" if length == _CONVENTIONAL_CONFIG_BYTES else f"registers beyond offset {length:#x}"
    else:
        return
    # Many functions of a root complex have a PCI Express capability, but no extended config space.
    is_integrated = view.parent_port is None and not view.function.kind.is_bridge
    if length == _CONVENTIONAL_CONFIG_BYTES and (
        view.image.is_size_limited_by_kernel or (is_integrated and has_extended_space)
    ):
        yield make_note(view.function.address, "cut", "no extended config space, and so no AER or DPC")
    else:
        yield make_unknown(
            view.function.address, "cut", f"{length} bytes are not enough to check {unchecked}", _DUMP_ADVICE
        )


def _check_decoded_text(view: FunctionView) -> Iterator[AuditFinding]:
    """Yield a finding if lspci's text lists a capability without the registers that show its faults."""
    decoded = view.image.decoded_registers
    function = view.function
    if decoded is None:
        return
    is_required = {
        reg.LINK_CONTROL: function.is_port,
        reg.LINK_STATUS: function.is_port,
        reg.SLOT_CONTROL: function.slot_capabilities is not None,
        reg.SLOT_STATUS: function.slot_capabilities is not None,
        reg.UNCORRECTABLE_STATUS: function.capabilities.aer,
        reg.UNCORRECTABLE_MASK: function.capabilities.aer,
        reg.DPC_STATUS: function.capabilities.dpc,
    }
    if names := ", ".join(
        register.name for register, required in is_required.items() if required and register not in decoded
    ):
        yield make_unknown(function.address, "cut", f"the dump lacks {names}", _DUMP_ADVICE)
    if function.capabilities.acs and reg.ACS_CONTROL not in decoded:
        yield make_note(function.address, "cut", f"this lspci lists ACS without decoding it; {_DUMP_ADVICE}")


def _is_virtual_function(config: bytes) -> bool:
    """Return whether this is a virtual function: its Vendor ID reads all ones, but the rest does not (§9.3.4.1.1)."""
    return int.from_bytes(config[:2], "little") == _INVALID_VENDOR_ID and bool(config[4:].strip(b"\xff"))
