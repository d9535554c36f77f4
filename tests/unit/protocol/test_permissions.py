"""The NATS permissions derived from the route table allow what each route says, and nothing else."""

import re
from collections.abc import Iterable
from typing import Final

from holdfast.shared.protocol import permissions, subjects
from holdfast.shared.protocol.permissions import Permissions
from holdfast.shared.protocol.routes import CALLBACK_ROUTE, HUMAN_USERS, ROUTES, SERVICE_USERS, Route, User

PORT = "0000-3b-00-0"
STREAMS = ("PCIE_FACTS", "KV_PCIE")

# These lists are spelled out, so that a mistake in the route table cannot grant a user one of these subjects.
INBOX: Final = {user: f"_INBOX.U{user.upper()}" for user in User}
COMMANDS: Final = tuple(
    f"pcie.lab.fabric.coordinator.{verb}"
    for verb in ("open", "beat", "set_callbacks", "revoke", "take_over", "close", "reset", "roll", "claim")
)
SLOT_COMMANDS: Final = tuple(
    f"pcie.lab.fabric.hotplug.{verb}"
    for verb in ("open", "execute", "progress", "hand_over", "beat", "take_over", "close")
)
KERNEL_COMMANDS: Final = (
    *(f"pcie.lab.fabric.kernel.{verb}" for verb in ("open", "execute", "hand_over", "beat", "take_over", "close")),
    "pcie.lab.second_stage",
    "pcie.lab.diagnose_log",
)
ACKNOWLEDGE: Final = "pcie.lab.fabric.aer.acknowledge"
RECOVER: Final = "pcie.lab.recover"
DRIVER: Final = (f"pcie.lab.{PORT}.call_driver", f"pcie.lab.{PORT}.read_device")
INJECT: Final = "pcie.lab.inject"
SUMMARY: Final = "pcie.lab.summary"
RELEASE_QUARANTINE: Final = "pcie.lab.lift"
OPERATOR_REQUESTS: Final = (
    *(INJECT, "pcie.lab.reset", "pcie.lab.hold", "pcie.lab.release", "pcie.lab.break", "pcie.lab.repair"),
    "pcie.lab.fabric.operator.beat",  # authenticated by the key that the hold's client generated
)
POWER: Final = (f"pcie.lab.{PORT}.slot.power_on", f"pcie.lab.{PORT}.slot.power_off")
URGENT: Final = tuple(
    f"pcie.lab.urgent.{name}"
    for name in (
        "fabric.read",
        "fabric.look",
        "fabric.dump",
        "fabric.preview",
        "fabric.leases",
        "fabric.topology",
        "plan",
    )
)
LOG_LEVEL: Final = "holdfast.service.aer.one.log"


def event_subjects(kind: str, names: str) -> tuple[str, ...]:
    return tuple(f"pcie.lab.{PORT}.{kind}.{name}" for name in names.split())


FABRIC_EVENTS: Final = (
    *event_subjects(
        "lease",
        "opened masked executed refused absorbed adopted unmasked closed acknowledged firmware_answered orphaned",
    ),
    *event_subjects("quarantine", "entered lifted"),
    f"pcie.lab.{PORT}.irq",
)
RECOVERY_EVENTS: Final = event_subjects("recovery", "joined waiting escalated vote broken")
START_END_EVENTS: Final = event_subjects("recovery", "started closed")  # from the coordinator or the kernel service
STEP_EVENTS: Final = event_subjects("recovery", "step progress errors")  # from the fabric or the coordinator
SLOT_EVENTS: Final = (
    *event_subjects("link", "down up"),
    *event_subjects("slot", "state deferred ignored button power_fault latch not_ready reconciled"),
    *event_subjects("device", "added removed kept rebound channel"),
)
AER_EVENTS: Final = (*event_subjects("error", "correctable ignored"), *event_subjects("finding", "made"))
ERROR_EVENTS: Final = event_subjects("error", "nonfatal fatal")
DPC_EVENTS: Final = event_subjects("containment", "entered ignored")
RELEASED: Final = event_subjects("containment", "released")
ALL_EVENTS: Final = (
    *(*FABRIC_EVENTS, *RECOVERY_EVENTS, *START_END_EVENTS, *STEP_EVENTS, *SLOT_EVENTS),
    *(*AER_EVENTS, *ERROR_EVENTS, *DPC_EVENTS, *RELEASED),
)
JOURNAL: Final = (f"$KV.PCIE.recovery.lab.{PORT}", "$KV.PCIE.owner.lab.coordinator")
DEVICES: Final = (f"$KV.PCIE.device.lab.{PORT}", "$KV.PCIE.owner.lab.hotplug", "$KV.PCIE.owner.lab.kernel")
# Per user: requests first, then events, then records.
FORBIDDEN: Final[dict[User, tuple[str, ...]]] = {
    User.MACHINE: (
        *(
            *OPERATOR_REQUESTS,
            *POWER,
            RELEASE_QUARANTINE,
            LOG_LEVEL,
            RECOVER,
            *DRIVER,
            *COMMANDS,
            *SLOT_COMMANDS,
            *KERNEL_COMMANDS,
            ACKNOWLEDGE,
        ),
        *(*ALL_EVENTS, *JOURNAL, *DEVICES),
    ),
    User.FABRIC: (
        *(
            *OPERATOR_REQUESTS,
            *POWER,
            RELEASE_QUARANTINE,
            LOG_LEVEL,
            RECOVER,
            *DRIVER,
            *COMMANDS,
            *SLOT_COMMANDS,
            *KERNEL_COMMANDS,
            ACKNOWLEDGE,
        ),
        *(
            *RECOVERY_EVENTS,
            *event_subjects("recovery", "started"),
            *SLOT_EVENTS,
            *AER_EVENTS,
            *ERROR_EVENTS,
            *DPC_EVENTS,
            *JOURNAL,
            *DEVICES,
        ),
    ),
    User.KERNEL: (
        *(
            *OPERATOR_REQUESTS,
            *POWER,
            RELEASE_QUARANTINE,
            LOG_LEVEL,
            RECOVER,
            *DRIVER,
            *COMMANDS,
            *SLOT_COMMANDS,
            ACKNOWLEDGE,
        ),
        *(*FABRIC_EVENTS, *RECOVERY_EVENTS, *STEP_EVENTS, *JOURNAL),
    ),
    User.HOTPLUG: (
        *(*OPERATOR_REQUESTS, *POWER, LOG_LEVEL, RECOVER, *COMMANDS, *KERNEL_COMMANDS, ACKNOWLEDGE),
        *(
            *FABRIC_EVENTS,
            *RECOVERY_EVENTS,
            *START_END_EVENTS,
            *STEP_EVENTS,
            *AER_EVENTS,
            *ERROR_EVENTS,
            *DPC_EVENTS,
            *RELEASED,
            *JOURNAL,
        ),
    ),
    User.AER: (
        *(
            *OPERATOR_REQUESTS,
            *POWER,
            RELEASE_QUARANTINE,
            LOG_LEVEL,
            *DRIVER,
            *COMMANDS,
            *SLOT_COMMANDS,
            *KERNEL_COMMANDS,
        ),
        *(
            *FABRIC_EVENTS,
            *RECOVERY_EVENTS,
            *START_END_EVENTS,
            *STEP_EVENTS,
            *SLOT_EVENTS,
            *DPC_EVENTS,
            *RELEASED,
            *JOURNAL,
            *DEVICES,
        ),
    ),
    User.DPC: (
        *(
            *OPERATOR_REQUESTS,
            *POWER,
            RELEASE_QUARANTINE,
            LOG_LEVEL,
            *DRIVER,
            *COMMANDS,
            *SLOT_COMMANDS,
            *KERNEL_COMMANDS,
            ACKNOWLEDGE,
        ),
        *(
            *FABRIC_EVENTS,
            *RECOVERY_EVENTS,
            *START_END_EVENTS,
            *STEP_EVENTS,
            *SLOT_EVENTS,
            *AER_EVENTS,
            *RELEASED,
            *JOURNAL,
            *DEVICES,
        ),
    ),
    User.COORDINATOR: (
        *(
            *OPERATOR_REQUESTS,
            *POWER,
            RELEASE_QUARANTINE,
            LOG_LEVEL,
            RECOVER,
            *SLOT_COMMANDS,
            *KERNEL_COMMANDS,
            ACKNOWLEDGE,
        ),
        *(*FABRIC_EVENTS, *SLOT_EVENTS, *AER_EVENTS, *ERROR_EVENTS, *DPC_EVENTS, *DEVICES),
    ),
    User.OPERATOR: (
        *(RECOVER, *DRIVER, *COMMANDS, *SLOT_COMMANDS, *KERNEL_COMMANDS, ACKNOWLEDGE),
        *(*ALL_EVENTS, *JOURNAL, *DEVICES),
    ),
    User.VIEWER: (
        SUMMARY,
        *URGENT,
        *(
            *OPERATOR_REQUESTS,
            *POWER,
            RELEASE_QUARANTINE,
            LOG_LEVEL,
            RECOVER,
            *DRIVER,
            *COMMANDS,
            *SLOT_COMMANDS,
            *KERNEL_COMMANDS,
            ACKNOWLEDGE,
        ),
        *(*ALL_EVENTS, *JOURNAL, *DEVICES),
    ),
}
MAY_REPLY_TO: Final[dict[User, set[User]]] = {
    User.MACHINE: {User.COORDINATOR, User.HOTPLUG},
    User.FABRIC: {User.FABRIC, User.KERNEL, User.COORDINATOR, User.HOTPLUG, User.AER, User.DPC},
    User.KERNEL: {User.COORDINATOR, User.HOTPLUG},
    User.HOTPLUG: set(),
    User.AER: set(),
    User.DPC: set(),
    User.COORDINATOR: {
        User.AER,
        User.DPC,
        User.HOTPLUG,
        User.KERNEL,
    },  # hotplug: inserting another card ends a quarantine
    User.OPERATOR: set(),
    User.VIEWER: set(),
    User.MONITOR: set(),
}
FORBIDDEN.update({user: (*FORBIDDEN[user], f"pcie.lab.{PORT}.driver") for user in {*FORBIDDEN} - {User.MACHINE}})
FORBIDDEN[User.MONITOR] = tuple(subject for subject in FORBIDDEN[User.VIEWER] if subject != SUMMARY)


def permissions_of(user: User, *hosts: str) -> Permissions:
    return permissions.build_permissions(user, hosts or ("lab",), own_inbox=INBOX[user], inboxes=INBOX.items())


def example_subject(route: Route, host: str = "lab", service: str = "aer") -> str:
    values = {"host": host, "service": service, "instance": "one"}
    return re.sub(r"\{(\w+)\}", lambda match: values.get(match[1], PORT), route.subject)


def is_allowed(patterns: Iterable[str], subject: str) -> bool:
    return any(tokens_match(pattern.split("."), subject.split(".")) for pattern in patterns)


def tokens_match(pattern: list[str], subject: list[str]) -> bool:
    if pattern[-1] == ">":
        pattern, subject = pattern[:-1], subject[: len(pattern) - 1] if len(subject) >= len(pattern) else []
    return len(pattern) == len(subject) and all(
        expected in {"*", token} for expected, token in zip(pattern, subject, strict=True)
    )


def test_no_user_may_publish_to_a_forbidden_subject() -> None:
    assert not [
        (user, subject)
        for user in User
        for subject in FORBIDDEN[user]
        if is_allowed(permissions_of(user).publish, subject)
    ]


def test_every_forbidden_subject_is_allowed_for_some_user() -> None:
    """Otherwise the list would forbid subjects that do not exist, and miss those that do."""
    used = [subject for user in User for subject in permissions_of(user).publish]
    assert not [subject for forbidden in FORBIDDEN.values() for subject in forbidden if not is_allowed(used, subject)]


def test_forbidden_list_leaves_a_viewer_only_read_only_routes() -> None:
    """A new route must be classified here before a viewer may send it."""
    read_only = {
        "fabric.read",
        "fabric.look",
        "fabric.dump",
        "fabric.preview",
        "fabric.leases",
        "fabric.topology",
        "slot.status",
        "plan",
        "read_card",
        "drivers",
    }
    others = {example_subject(route) for route in ROUTES if route.name not in read_only}
    assert others - {*FORBIDDEN[User.VIEWER]} == set()


def test_service_may_reply_only_to_the_services_that_call_it() -> None:
    for user in User:
        publishable = permissions_of(user).publish
        assert {other for other in User if is_allowed(publishable, f"{INBOX[other]}.one.two")} == MAY_REPLY_TO[user], (
            user
        )
        assert is_allowed(publishable, "_R_.one") == (user in SERVICE_USERS), user
        assert not is_allowed(publishable, "_INBOX.USOMEBODY.one"), user


def test_only_senders_may_publish_and_only_receivers_may_subscribe() -> None:
    wrong = []
    for user in User:
        granted = permissions_of(user)
        for route in ROUTES:
            subject = example_subject(route, service=user if user in route.receivers else "aer")
            # Human users may subscribe to anything in their account. Only exports and their own requests reach it.
            reaches = (
                user in SERVICE_USERS
                or (route is CALLBACK_ROUTE and user is User.OPERATOR)
                or is_allowed((*permissions.build_account_exports().event_subjects, *granted.publish), subject)
            )
            received = (
                reaches and is_allowed(granted.subscribe, subject) and not is_allowed(granted.deny_subscribe, subject)
            )
            actual = is_allowed(granted.publish, subject), received
            roles = {user, User.VIEWER} if user is User.MONITOR else {user}
            if actual != (bool(roles & route.senders), bool(roles & route.receivers)):
                wrong.append((user, route.name, actual))
    assert not wrong


def test_a_user_of_one_host_may_do_nothing_on_another() -> None:
    elsewhere = [example_subject(route, host="other") for route in ROUTES if "{host}" in route.subject]
    elsewhere.append(f"$KV.PCIE.recovery.other.{PORT}")
    granted = {
        user: (*permissions_of(user).publish, *(permissions_of(user).subscribe if user in SERVICE_USERS else ()))
        for user in User
    }
    assert not [(user, subject) for user in User for subject in elsewhere if is_allowed(granted[user], subject)]


def test_user_of_two_hosts_has_the_permissions_of_both() -> None:
    for user in set(User) - permissions.PER_HOST_USERS:
        both = permissions_of(user, "lab", "other")
        assert {*permissions_of(user, "lab").publish, *permissions_of(user, "other").publish} == {*both.publish}
        assert {*permissions_of(user, "lab").subscribe, *permissions_of(user, "other").subscribe} == {*both.subscribe}


def test_no_service_may_subscribe_to_everything_or_to_the_replies_for_others() -> None:
    for user in SERVICE_USERS:
        subscribable = permissions_of(user).subscribe
        assert not [
            subject for subject in subscribable if subject == ">" or subject.startswith(("*", "$JS", "$KV", "$SYS"))
        ]
        assert [subject for subject in subscribable if subject.startswith(subjects.INBOX_PREFIX)] == [
            f"{INBOX[user]}.>"
        ]


def test_no_user_may_change_or_empty_a_stream() -> None:
    verbs = ("STREAM.UPDATE", "STREAM.DELETE", "STREAM.PURGE", "STREAM.MSG.DELETE")
    api_subjects = [f"$JS.API.{verb}.{stream}" for verb in verbs for stream in STREAMS]
    assert not [
        (user, subject)
        for user in User
        for subject in api_subjects
        if is_allowed(permissions_of(user).publish, subject)
    ]


def test_record_is_writable_only_by_its_owner() -> None:
    owners = {
        f"recovery.lab.{PORT}": {User.COORDINATOR},
        f"device.lab.{PORT}": {User.HOTPLUG, User.KERNEL},
        **{f"owner.lab.{user}": {user} for user in (User.KERNEL, User.HOTPLUG, User.AER, User.DPC, User.COORDINATOR)},
        **{f"owner.lab.{user}": set() for user in (User.MACHINE, User.FABRIC, User.OPERATOR, User.VIEWER)},
    }
    writers = {
        key: {user for user in User if is_allowed(permissions_of(user).publish, f"$KV.PCIE.{key}")} for key in owners
    }
    assert writers == owners


def test_service_cannot_redirect_stored_events_with_a_direct_get() -> None:
    assert not [
        user for user in SERVICE_USERS if is_allowed(permissions_of(user).publish, "$JS.API.DIRECT.GET.PCIE_FACTS")
    ]


def test_human_users_reach_jetstream_only_through_its_imported_prefix() -> None:
    for user in HUMAN_USERS:
        api_subjects = [subject for subject in permissions_of(user).publish if "API" in subject]
        assert api_subjects
        assert not [subject for subject in api_subjects if subject.startswith("$JS")]


def test_account_exports_match_the_routes_of_human_users() -> None:
    crossing = permissions.build_account_exports()
    for route in ROUTES:
        subject = example_subject(route)
        assert is_allowed((*crossing.operator_requests, *crossing.viewer_requests), subject) == bool(
            route.senders & HUMAN_USERS
        ), route.name
        assert is_allowed(crossing.event_subjects, subject) == (User.VIEWER in route.receivers), route.name
