"""The units need nothing that systemd 239 (RHEL 8) lacks, and the files of the packages agree with each other."""

import re
import subprocess
from pathlib import Path
from typing import Final

import pytest

from tests.systemd_versions import AFTER_SYSTEMD_239

DEPLOY: Final = Path(__file__).parents[3] / "deploy"
UNITS: Final = sorted(file for file in (DEPLOY / "systemd").rglob("*") if file.is_file())
DROP_INS: Final = sorted((DEPLOY / "packages/systemd-239").glob("*.conf"))
# Before you add a directive, find the version that introduced it in its manual page.
IN_SYSTEMD_239: Final = """
    AccuracySec After Before BindReadOnlyPaths CapabilityBoundingSet ConditionPathExists CPUWeight Description
    DeviceAllow Documentation DynamicUser Environment EnvironmentFile ExecReload ExecStart ExecStartPre ExecStopPost
    KillMode LimitMEMLOCK LimitNOFILE LockPersonality MemoryMax MemorySwapMax Nice NoNewPrivileges OnActiveSec
    OnUnitActiveSec OOMScoreAdjust PartOf PrivateDevices ProtectControlGroups ProtectHome ProtectKernelModules
    ProtectKernelTunables ProtectSystem ReadWritePaths RemainAfterExit Requires Restart RestartPreventExitStatus
    RestartSec RestrictAddressFamilies RestrictNamespaces RestrictRealtime RuntimeDirectory RuntimeDirectoryMode Slice
    StartLimitIntervalSec StateDirectory StopWhenUnneeded SuccessExitStatus SyslogIdentifier SystemCallArchitectures
    SystemCallErrorNumber SystemCallFilter TimeoutStartSec TimeoutStopSec Type UMask WantedBy Wants WatchdogSec
    WorkingDirectory
"""


def read(file):
    return re.sub(r"(?m)^#.*", "", file.read_text())


@pytest.mark.parametrize("file", UNITS + DROP_INS, ids=lambda file: str(file.relative_to(DEPLOY)))
def test_systemd_239_knows_every_directive_and_specifier_or_can_ignore_it(file):
    text = read(file)
    assert set(re.findall(r"(?m)^(\w+)=", text)) <= {*IN_SYSTEMD_239.split(), *AFTER_SYSTEMD_239}
    assert set(re.findall(r"%.", text)) <= {"%i", "%n", "%H"}
    assert "Type=exec" not in text


@pytest.mark.parametrize("unit", [f for f in UNITS if "SystemCallFilter=@" in read(f)], ids=lambda file: file.name)
def test_a_system_call_that_systemd_does_not_know_fails_as_on_an_old_kernel(unit):
    assert "\nSystemCallErrorNumber=ENOSYS\n" in read(unit)


@pytest.mark.parametrize("unit", [file for file in UNITS if "LoadCredential" in read(file)], ids=lambda file: file.name)
def test_a_drop_in_copies_the_same_credentials_and_redirects_their_variables(unit):
    text, drop_in = read(unit), read(DEPLOY / f"packages/systemd-239/{unit.name}.conf")
    copied = re.findall(r"(?m)^ExecStartPre=\+.* (\S+) /run/%n\.credentials/(\S+)$", drop_in)
    assert {(name, source) for source, name in copied} == set(re.findall(r"LoadCredential=(.+):(.+)", text))
    assert set(re.findall(r"(\w+)=/run/%n\.credentials/(\w+)", drop_in)) == set(
        re.findall(r"(\w+)=/run/credentials/%n/(\w+)", text)
    )
    assert "RuntimeDirectoryMode=0700" in drop_in


@pytest.mark.parametrize(
    ("mode", "optional"), [("observe", ""), ("guard", ""), ("protect", "hotplug"), ("own", "hotplug aer dpc")]
)
def test_the_mode_selects_the_services(mode, optional):
    script = (DEPLOY / "packages/bin/start-service").read_text().replace("/usr/lib/holdfast/bin/python", "/bin/echo")
    script = script.replace("/etc/holdfast", "/nonexistent")

    def is_needed(service):
        output = subprocess.check_output(
            ("/bin/sh", "-c", script, "sh", service), env={"HOLDFAST_MODE": mode}, text=True
        )
        return f"-m holdfast.services.{service}" in output

    services = re.findall(r"holdfast@(\w+)", read(DEPLOY / "systemd/holdfast.target"))
    assert set(filter(is_needed, services)) == {"fabric", "kernel", "coordinator", *optional.split()}
