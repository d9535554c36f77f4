"""The client library for the services, used by the command line and by `import holdfast`.

It never accesses a register or writes a record; it sends requests to the services that do. It prints nothing. Start
with `_client`. `_session` has the queries, and `_holds` keeps ports masked for a tool.
"""

from holdfast.shared.health import NATS_COMPONENT

from ._cards import find_card, find_lost_card
from ._client import ESCALATE_WITH_METHOD, HostClient, build_injection
from ._connection import connect_to_host, connect_to_nats, open_client
from ._escalation import Escalator
from ._escalation_rules import CardState, Escalation, NextAction, SlotEmpty, StepReport, StepResult
from ._heartbeats import LeaseLost
from ._hold_terms import HoldOptions, HoldTerms, check_lease_loss_terms, flatten_device_names, parse_identity_fields
from ._holds import HoldClient, ports_to_hold
from ._hosts import HostRow, describe_unknown_host, list_host_names, list_hosts, summarize_host
from ._hub_link import HubLinkState, read_hub_link
from ._injections import wait_for_recovery, wait_until_due
from ._names import (
    describe_service_name,
    format_serial,
    is_os_device_name,
    parse_literal_address,
    require_lease_port,
    reset_target_of,
    resolve_device,
    resolve_lease_id,
)
from ._next_step import find_array_remedy, find_nearby_remedy
from ._observation import (
    HostReading,
    RegisterScope,
    read_device_problems,
    read_failed_switches,
    read_host,
    read_unstable_cards,
)
from ._outcome import (
    Outcome,
    RecoveryEventBuffer,
    determine_outcome,
    enclosing_leases,
    find_enclosing_hold,
    run_recovery_request,
    wait_for_outcome,
)
from ._previews import plan_reset, preview_hold, preview_port, preview_power_off, require_decision, split_overrides
from ._refusals import RequestRefused, exit_code_of_verdicts, refusal_to_failure
from ._root_keys import advertise_root_keys
from ._services import ServicesReport, ServiceState, assess_services, list_instances, report_services
from ._session import Session, requester_name
from ._status import HostStatus, PortRow
from ._sync_calls import reset, status
from ._sync_hold import hold
