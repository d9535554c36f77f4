"""Each kind of finding, tested with its own log against a model-labelled assessment that was written first.

The cases are in `cases/`, each with its source and its log. `finds` lists the expected kinds, with the devices that
each must name. `never` lists kinds that would be false positives. To add a kind, see the top of
`shared/diagnosis/findings.toml`.
"""

import re
from typing import Final

import pytest

from holdfast.shared.diagnosis import FINDING_KINDS, IncidentOutcome
from holdfast.shared.diagnosis.kinds import _known_failures, is_contradicted
from holdfast.shared.pcie.registers import Correctable, KernelNamedBits, Uncorrectable
from tests.unit.diagnosis.logged_cases import CASES, diagnose_text


@pytest.mark.parametrize("name", CASES)
def test_findings_match_the_model_labelled_assessment(name: str) -> None:
    case = CASES[name]
    findings = {finding.kind: finding for finding in diagnose_text(case.log).findings}
    assert not re.search(r"\{[a-z]+\}", str(findings)), "a command to type names the device"

    assert set(case.finds) <= set(findings), case.model_label
    assert not set(case.never) & set(findings), case.model_label
    for kind, devices in case.finds.items():
        assert set(devices) <= set(findings[kind].devices), f"{kind}: {case.model_label}"


def test_details_of_a_finding_have_a_stable_order() -> None:
    details = [item.details for item in diagnose_text(CASES["lists.removal_seen_by_both"].log).findings]
    assert ("0000:89:02.0, fatal: SDES", "0000:89:02.0: the port detected an uncorrectable error") in details


def test_every_kind_has_a_case() -> None:
    """Known kernel bugs are covered in test_known_failures.py, and AER status bits in the next test."""
    elsewhere = {
        name for name, kind in FINDING_KINDS.items() if kind.error_names or name in _known_failures.DETECTOR_BY_KIND
    }
    assert set(FINDING_KINDS) - elsewhere - {kind for case in CASES.values() for kind in case.finds} == set()


@pytest.mark.parametrize("bit", [*Uncorrectable, *Correctable], ids=lambda bit: bit.kernel_name)
def test_every_bit_of_an_error_report_is_explained(bit: KernelNamedBits) -> None:
    severity = "Correctable" if isinstance(bit, Correctable) else "Uncorrectable (Fatal)"
    diagnosis = diagnose_text(
        f"nvme 0000:01:00.0: PCIe Bus Error: severity={severity}, type=Transaction Layer, (Receiver ID)\n"
        f"nvme 0000:01:00.0:   device [8086:0a54] error status/mask={int(bit):08x}/00000000\n"
    )
    assert diagnosis.findings
    assert diagnosis.findings[0].devices == ("0000:01:00.0",)


@pytest.mark.parametrize("name", FINDING_KINDS)
def test_every_kind_has_a_complete_description(name: str) -> None:
    kind = FINDING_KINDS[name]
    assert kind.cause.endswith((".", ")"))
    assert kind.advice
    assert set(kind.superseded_by) <= set(FINDING_KINDS) - {name}
    assert kind.fixed_in is None or not kind.unsolved


def test_log_that_names_a_device_always_gets_a_summary() -> None:
    quiet = diagnose_text("[    1.0] igb 0000:01:00.0: added PHC on eth0\n")
    odd = diagnose_text("[    1.0] igb 0000:01:00.0: the flux has failed\n")

    assert (quiet.findings, quiet.summary) == ((), "No PCIe problems found")
    assert [device.name for device in odd.devices] == ["0000:01:00.0"]
    assert "lspci -vvv -s 0000:01:00.0" in odd.suggested_commands


def test_incidents_of_a_boot_are_ordered_from_lost_to_corrected() -> None:
    order = list(IncidentOutcome)
    for case in CASES.values():
        diagnosis = diagnose_text(case.log)
        for boot in range(diagnosis.boot_count):
            outcomes = [order.index(incident.outcome) for incident in diagnosis.incidents if incident.boot == boot]
            assert outcomes == sorted(outcomes)
        assert diagnosis.findings == tuple(finding for incident in diagnosis.incidents for finding in incident.findings)


CLAIMS: Final = [name for name, kind in FINDING_KINDS.items() if kind.claims]


@pytest.mark.parametrize("name", CASES)
@pytest.mark.parametrize("claimed", CLAIMS)
@pytest.mark.sampled
def test_no_finding_is_contradicted_by_another_in_its_incident(claimed: str, name: str) -> None:
    """Combine a log whose finding makes a claim with every other log, rewritten to name the same device."""
    base = next(case for case in CASES.values() if claimed in case.finds)
    device, other = (
        base.finds[claimed][0],
        next((item for devices in CASES[name].finds.values() for item in devices), ""),
    )
    diagnosis = diagnose_text(base.log + (CASES[name].log.replace(other, device) if other else ""))
    for incident in diagnosis.incidents:
        shown = {word for finding in incident.findings for word in FINDING_KINDS[finding.kind].proven_conditions}
        for finding in incident.findings:
            assert not is_contradicted(FINDING_KINDS[finding.kind].claims, frozenset(shown)), incident.summary


def test_relative_timestamp_is_not_taken_as_a_time() -> None:
    assert (
        diagnose_text("[  +0.000844] pciehp 0000:00:03.0:pcie004: Slot(3): Link Down").incidents[0].start_time is None
    )


def test_summary_gives_the_cause_of_a_recovery_before_its_failure() -> None:
    assert "PTM" in diagnose_text(CASES["reports.ptm_above_a_thunderbolt_controller"].log).summary
