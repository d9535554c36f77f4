"""Each row of `silence.toml` is tested with the driver message that is its source."""

import re

import pytest

from holdfast.shared.diagnosis.kinds import Silence, rate_silence
from holdfast.shared.diagnosis.kinds._silence import SILENCE_TABLE, SilenceRules, WordList

RATING_BY_LIST = {
    **dict.fromkeys(WordList, Silence.NONE),
    **dict.fromkeys((WordList.ALL_ONES, WordList.REBOOT, WordList.FUNCTION, WordList.STATED), Silence.STATED),
    **dict.fromkeys((WordList.STOPPED, WordList.CORE, WordList.TIMEOUT), Silence.TIMEOUT),
}


@pytest.mark.parametrize("name", WordList)
def test_each_row_has_a_source_whose_message_it_rates(name):
    for row in SILENCE_TABLE[name]:
        assert re.search(r"\w/[\w-]+\.c\b", row.source), row
        assert SilenceRules({name: [row]}).matches(name, row.message), row
        assert rate_silence(row.message) is RATING_BY_LIST[name], row


@pytest.mark.parametrize(
    ("statement", "consequence"),
    [
        ("adapter is dead", ", failing all disk I/O"),
        ("controller is offline", "; removing LUN 3"),
        ("firmware not responding", ". Dropping the requests of VF 2"),
        ("device is wedged", " - display disabled"),
    ],
)
def test_consequence_does_not_cancel_a_statement(statement, consequence):
    assert rate_silence(statement) is rate_silence(statement + consequence) is Silence.STATED


@pytest.mark.parametrize("message", ["disk 3 is dead, failing its I/O", "scsi 1:0:4:0: controller not responding"])
def test_statement_about_something_behind_the_function_does_not_count(message):
    assert rate_silence(message) is Silence.NONE


@pytest.mark.parametrize(
    "message",
    [
        "fan_curve is not accessible unless the fan is in manual mode",
        "RAS WARN: error injection currently inaccessible",
        "too many devices, some will be inaccessible.",
        "Failed to replace dead neigh",
        "failed to set keepalive maximum unresponsive time on vdev 0: -22",
        "the route of the offloaded tunnel is unreachable",
    ],
)
def test_adjective_about_a_setting_or_a_feature_does_not_count(message):
    assert rate_silence(message) is Silence.NONE


@pytest.mark.parametrize("message", ["Device registers not accessible", "Host controller not accessible, removed?"])
def test_same_adjective_about_the_function_counts(message):
    assert rate_silence(message) is Silence.STATED
