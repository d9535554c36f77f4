"""The row of a host in `holdfast hosts`, from its last summaries."""

from datetime import UTC, datetime, timedelta

import pytest

from holdfast.shared.client._hosts import HostRow, assess_inbox, assess_summaries
from holdfast.shared.health import Assessment, Health
from holdfast.shared.protocol import ProtocolError, decode, encode, subjects
from holdfast.shared.protocol.hosts import HostSummary
from holdfast.shared.runtime import InboxState, ReceivedSummary
from holdfast.shared.settings.target import is_remote_server

NOW = datetime(2027, 1, 1, tzinfo=UTC)
FAILED = {"health": Health.FAILED, "problems": (Assessment("0000:01:00.0", Health.FAILED, "driver failed"),)}


def received(age_s=1.0, offset_s=0.0, **fields):
    fields = {"at": NOW + timedelta(seconds=offset_s), "health": Health.HEALTHY, "open_leases": 1} | fields
    return ReceivedSummary("a", NOW, age_s, HostSummary(**fields))


@pytest.mark.parametrize(
    ("summaries", "health", "reason"),
    [
        ([], Health.UNKNOWN, "has not run"),
        ([received(age_s=91)], Health.UNKNOWN, "silent; it was healthy"),
        ([ReceivedSummary("a", NOW, 1.0, None)], Health.UNKNOWN, "cannot be read"),
        ([received(installation="x"), received(installation="y")], Health.UNKNOWN, "two machines"),
        ([received(hardware="x"), received(hardware="y")], Health.UNKNOWN, "two machines"),
        ([received(age_s=-3600)], Health.UNKNOWN, "clock was set back"),
        ([received(offset_s=7200)], Health.DEGRADED, "120 min ahead"),
        ([received(offset_s=-7200, **FAILED)], Health.FAILED, "driver failed"),
    ],
)
def test_only_a_recent_summary_of_one_machine_counts(summaries, health, reason):
    row = assess_summaries("a", summaries)
    assert (row.health, reason in row.problems[0].reason) == (health, True)
    assert row.open_leases == (None if health is Health.UNKNOWN else 1)


def test_a_summary_that_was_delayed_is_not_taken_for_a_wrong_clock():
    assert assess_summaries("a", [received(offset_s=-600), received()]).health is Health.HEALTHY


@pytest.mark.parametrize(
    ("name", "short"),
    [("a.example.com", "a"), ("a.example.com.", "a"), ("a", "a"), ("10.0.0.1", "10.0.0.1"), ("a.>", "a.>")],
)
def test_a_qualified_name_stands_for_its_first_label(name, short):
    assert subjects.short_host_name(name) == short


def test_a_server_is_remote_unless_one_url_is_local():
    assert is_remote_server("tls://nats-1:4222,tls://nats-2:4222")
    assert not is_remote_server("tls://nats-1:4222, tls://[::1]:4222")


def test_a_summary_without_a_time_zone_is_malformed():
    """Its time could not be compared, which would end `hosts` for the whole fleet."""
    with pytest.raises(ProtocolError):
        decode(encode(HostSummary(at=NOW.replace(tzinfo=None), health=Health.HEALTHY)), HostSummary)


@pytest.mark.parametrize(
    ("inbox", "health"),
    [
        (None, Health.HEALTHY),
        (InboxState(is_full=True, idle_s=9e5), Health.HEALTHY),
        (InboxState(lag=9000, idle_s=1), Health.HEALTHY),
        (InboxState(lag=1, idle_s=200), Health.DEGRADED),
        (InboxState(exists=False), Health.DEGRADED),
        (InboxState(error="no leader"), Health.UNKNOWN),
    ],
)
def test_a_host_whose_events_do_not_arrive_is_degraded(inbox, health):
    assert assess_inbox(HostRow(host="a", health=Health.HEALTHY, problems=()), inbox).health is health
