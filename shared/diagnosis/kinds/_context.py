"""Lines that report no problem, but are needed to interpret those that do."""

from collections.abc import Mapping
from enum import StrEnum
from typing import Final

from holdfast.shared.kernel_log.resets import FPGA_LOAD_PATTERNS


class ContextLineKind(StrEnum):
    """The meaning of such a line."""

    RELEASE = "release"
    WORKS = "works"
    CARRIER = "carrier"  # a NIC's link is up, which its PHY may report while the NIC passes no traffic
    ROUTINE = "routine"  # working devices log it too, whatever its wording or level
    CONTAINED = "contained"  # the reason for a containment, whose first line an excerpt may omit
    SILENCE = "silence"  # unrecognised, and suggests that the function does not respond (_silence.py)
    DRIVER_BOUND = "bound"
    READY = "ready"  # config space responds after a reset
    RESET = "reset"  # of the function or its link, started on purpose
    DRIVER_RESET = "driver_reset"  # a driver restarts its device, and the link stays up
    FPGA_LOAD = "fpga_load"  # a new bitstream, which resets a PCIe endpoint in that FPGA
    CONFIG_SAVED = "config_saved"  # before a reset or a suspend
    CONFIG_RESTORED = "config_restored"
    SUSPEND = "suspend"
    SYSTEM_SLEEP = "system_sleep"  # a step of a system suspend or resume
    SHUTDOWN = "shutdown"
    BACKTRACE = "backtrace"  # the header of an oops or a warning, which names the thread
    FRAME = "frame"  # a line of a call trace that is in a module
    RECOVERY_FRAME = "recovery_frame"  # one that is in the PCI core's code for AER, DPC or EDR
    BAR_FOUND = "bar_found"  # at an enumeration. A virtual function has none of its own
    VF_BAR_FOUND = "vf_bar_found"
    BAR_ASSIGNED = "bar_assigned"
    HOST_BRIDGE = "host_bridge"
    OSC = "osc"
    NO_MODESET = "no_modeset"  # GPU drivers were asked to decline their devices
    SLOT_FOUND = "slot_found"  # pciehp lists the capabilities of a slot
    HOST_LINK_UP = "host_link_up"


# The network core logs these for every interface, with its address if it is on PCI. Without one they are ignored.
INTERFACE_PATTERNS: Final = (r"renamed from", r"entered \w+ mode", r"promiscuous mode", r"left \w+ mode")
# As in `findings.toml`, each pattern starts with a whole word of the line.
REGEXES_BY_CONTEXT: Final[Mapping[ContextLineKind, tuple[str, ...]]] = {
    ContextLineKind.RELEASE: (r"Linux version \d", r"tainted \d+\.\d", r"Tainted: .*\d+\.\d"),
    ContextLineKind.WORKS: (
        r"default/read/poll queues", r"hcc params 0x", r"USB [\d.]+ started, EHCI",
        r"Initialized \w+ [\d.]+ .*(?:for|on minor)",
        r"reset(?:\(\d+\))?:? (?:was |is )?(?:succe|SUCCESS)(?!.*trying to)", r"Reset (?:was |is )?succe",
        r"recovery (?:succeeded|completed? succe)", r"Recovery successful",
        r"ready to resume operations", r"recovery action changed .* to 0x0 ", r"rebuild (?:succe|complete)",
        r"wedged, but recovered", r"Adapter is OPERATIONAL", r"submission enabled",
    ),
    ContextLineKind.CARRIER: (r"Link is [Uu]p", r"Link up$", r"link up,"),
    ContextLineKind.ROUTINE: (
        *INTERFACE_PATTERNS, r"Link (?:is )?[Dd]own(?:$| *\()",
        r"can't (?:derive routing|claim|disable ASPM)", r"Direct firmware load for", r"firmware: failed to load",
        r"Shutdown timeout set", r"D3 entry latency", r"PME# disabled", r"deferred probe pending",
        r"module verification failed", r"loading out-of-tree module", r"Removing device \S+ from group",
        r"Cannot find any crtc", r"Timeout enabled", r"Reset timeout\s+:",
        r"vfio_ecap_init: ", r"vfio_cap_init: ", r"iommu group \d", r"loading NVIDIA UNIX",
        r"AER: +(?:aer_|Error of this Agent|enabled|broadcast)",
        r"DPC: (?:error containment capabilities|\[ ?\d+\] |RP PIO|rp_pio)",
    ),
    ContextLineKind.CONTAINED: (r"DPC: (?:unmasked uncorrectable error|ERR_(?:NON)?FATAL|RP PIO error) detected",),
    ContextLineKind.SYSTEM_SLEEP: (
        r"PM: (?:suspend|hibernation|resume)", r"Suspending console", r"Waking up from system sleep",
    ),
    ContextLineKind.DRIVER_BOUND: (
        r"enabling device \(", r"VGA decodes changed", r"changed VGA decodes", r"pci function \d",
    ),
    ContextLineKind.READY: (r"ready(?<!not ready) \d+ms after",),
    ContextLineKind.RESET: (
        r"GPU (?:mode\d |BACO |pci |PCI )reset", r"BACO reset", r"MODE1 reset", r"Sync FW Update Reset", r"Sync Reset",
        r"performing (?:\w+ )?reset", r"Performing (?:\w+ )?reset", r"secondary bus reset", r"Secondary Bus Reset",
        r"hot reset", r"Hot [Rr]eset", r"after (?:bus reset|FLR|AF_FLR|link toggle)", r"reset via", r"resetting link",
        r"resetting controller", r"GPU reset begin", r"subsystem reset", r"Subsystem [Rr]eset", r"sending diag reset",
        r"Issuing (?:\w+ )?reset", r"issuing (?:\w+ )?reset", r"PCI (?:link|bus|function) reset",
    ),
    ContextLineKind.DRIVER_RESET: (
        r"controller is down; will reset", r"resetting fusion adapter", r"resetting before reading",
        r"starting health recovery flow",
    ),
    ContextLineKind.FPGA_LOAD: FPGA_LOAD_PATTERNS,
    ContextLineKind.CONFIG_SAVED: (r"save config 0x", r"saving config space at"),
    ContextLineKind.CONFIG_RESTORED: (r"restore config 0x", r"restoring config space at", r"disconnected; not waiting"),
    ContextLineKind.SUSPEND: (r"PME# enabled", r"power state changed by ACPI to D3", r"PM: suspend entry"),
    ContextLineKind.SHUTDOWN: (r"Preparing to enter system sleep state S5", r"reboot: (?:Restarting|Power down)"),
    ContextLineKind.BACKTRACE: (r"Comm: \S",),
    # The entry points of drivers/pci/pcie. The unwinder marks unreliable frames with a question mark.
    ContextLineKind.RECOVERY_FRAME: tuple(
        rf"{name}(?<!\? {name})[\w.]*\+0x"
        for name in ("pcie_do_recovery", "aer_isr", "aer_recover_work_func", "dpc_handler", "edr_handle_event")
    ),
    ContextLineKind.BAR_FOUND: (r"reg 0x[0-9a-f]{2}: \[", r"BAR \d \[\w+ +0x[^]]*\]$"),
    ContextLineKind.VF_BAR_FOUND: (r"contains BAR ?\d for \d+ VFs",),
    ContextLineKind.BAR_ASSIGNED: (r"BAR \d+(?:: assigned \[mem| \[mem .*: assigned)", r"window \[mem .*: assigned"),
    ContextLineKind.HOST_BRIDGE: (r"PCI Root Bridge \[",),
    ContextLineKind.OSC: (r"_OSC:? (?:OS now controls|OS supports|not requesting|platform retains|failed)",),
    ContextLineKind.NO_MODESET: (r"line: .*(?:nomodeset|\.modeset=0)", r"with (?:the )?nomodeset", r"VGACON disables"),
    ContextLineKind.SLOT_FOUND: (r"Slot #\d+ AttnBtn",),
    ContextLineKind.HOST_LINK_UP: (r"PCIe Gen.*link up", r"Link up, Gen"),
}  # fmt: skip
