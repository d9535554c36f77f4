"""The register sequences of a recovery: reset, roll forward, and close. They neither sleep nor do I/O.

The logic awaits the effects of `shared.protocol.config_access`. The fabric executes them on the hardware, and tests on
a bare config space. It never calls a driver, decides on a retry, or uses the journal. Start with `_roll_forward`, which
ends every recovery, then `_close`.
"""

from ._close import LeaseCloseOutcome, describe_late_unmask, restore_error_handling_ops, verify_and_unmask
from ._degraded import read_current_links
from ._identity import (
    IdentityCheckResult,
    command_register_read_op,
    compare_identity,
    configuration_read_ops,
    decode_valid_addresses,
    is_ready_response,
    is_unconfigured,
    list_saved_bars,
    verify_functions,
    window_read_ops,
)
from ._link import LinkAndReadyTimeouts, hold_down_again, hold_link_down
from ._reactions import (
    DPC_TRIGGER_ENABLES,
    LOCKDOWN_REASON,
    PortControlOwners,
    armed_link_down_reactions,
    describe_error_owner,
    describe_hotplug_owner,
    describe_link_down_effect,
    find_lockdown_hold_refusal,
    has_native_hotplug,
    is_bus_reset_blocked_by_cxl,
    is_link_down_risk,
    read_link_down_reactions,
)
from ._resets import apply_reset, cut_slot_power, supported_function_resets, wait_unless_removed
from ._restore import (
    DISABLED_COMMAND,
    disable_reporting_ops,
    disabled_reporting_bits,
    error_reporting_registers,
    is_error_register,
    make_saved_reporting,
    restore_reporting_ops,
)
from ._result import decide_result, describe_misfit
from ._roll_forward import CheckedCard, clear_errors_and_verify, roll_forward
