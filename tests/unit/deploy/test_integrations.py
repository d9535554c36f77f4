"""Run each integration script as its caller does. The programs that it names in /usr/bin are replaced by stubs."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from holdfast.services.fabric.ledger.state import FabricState
from holdfast.services.fabric.rules.modes import find_mode_refusal
from holdfast.shared.pcie import Address
from holdfast.shared.protocol.fabric import Mode, Role
from tests.unit.console.audit.audit_images import DRIVE, drive, port
from tests.unit.console.sysfs_tree import add_function

INTEGRATIONS: Final = Path(__file__).parents[3] / "deploy/integrations"
DOMAIN_XML: Final = """<domain><devices>
  <hostdev type='usb'><source><address bus='1' device='3'/></source></hostdev>
  <hostdev type='pci'><source><address domain='0x0000' bus='0x3b' slot='0x00' function='0x1'/></source>
    <address type='pci' domain='0x0000' bus='0x05' slot='0x00' function='0x0'/></hostdev>
</devices></domain>"""


def install_script(folder: Path, script: str, **programs: str) -> str:
    """Copy a script into a folder that stands for /usr/bin, together with these one-line programs."""
    for name, line in programs.items():
        (folder / name.replace("_", "-")).write_text(f"#!/bin/sh\n{line}\n")
    copy = folder / "script"
    copy.write_text(
        (INTEGRATIONS / script)
        .read_text()
        .replace("/usr/bin/holdfast", f"{folder}/holdfast")
        .replace("#!/usr/bin/python3", "#!/usr/bin/env python3")
        .replace("/etc/holdfast/", f"{folder}/")
        .replace("/var/lib/holdfast/", f"{folder}/state/")
        .replace("/run/libvirt/holdfast-starting", f"{folder}/starting")
        .replace("syslog.syslog(syslog.LOG_WARNING, text)", "")  # keep out of this machine's log
    )
    for file in folder.iterdir():
        file.chmod(0o755)
    return str(copy)


def run(*command: str, stdin: str = "") -> tuple[int, str]:
    """Run a command, with the directory of its script first in PATH."""
    environment = {**os.environ, "PATH": f"{Path(command[0]).parent}:{os.environ['PATH']}"}
    completed = subprocess.run(command, input=stdin, env=environment, capture_output=True, text=True, check=False)
    return completed.returncode, completed.stdout.strip()


def test_node_problem_detector_rule_sees_a_device_fail_and_recover(tmp_path: Path) -> None:
    document = json.loads((INTEGRATIONS / "node-problem-detector/holdfast.json").read_text())
    (rule,), (condition,) = document["rules"], document["conditions"]
    assert (rule["path"], rule["condition"]) == ("/usr/bin/holdfast-check", condition["type"])
    (programs := tmp_path / "bin").mkdir()
    script = install_script(programs, "holdfast-check", holdfast=f'exec {shlex.quote(sys.executable)} -m holdfast "$@"')
    add_function(tmp_path / "bus", port(), driver="pcieport")
    config = add_function(tmp_path / "bus", drive(), driver="nvme") / "config"
    command = (script, *rule["args"], "--sysfs", str(tmp_path / "bus"), "--ledger", str(tmp_path / "no.ledger"))
    assert run(*command) == (0, "2 functions, no problems")
    config.write_bytes(b"\xff" * 256)
    assert run(*command) == (1, f"{DRIVE}: does not respond")
    config.write_bytes(drive().config)
    assert run(*command)[0] == 0


@pytest.mark.parametrize(
    ("status", "code", "condition"), [("OK", 0, 0), ("WARNING", 1, 1), ("CRITICAL", 2, 1), ("UNKNOWN", 3, 3)]
)
def test_node_problem_detector_has_a_condition_for_a_degraded_node(
    tmp_path: Path, status: str, code: int, condition: int
) -> None:
    (rule,) = json.loads((INTEGRATIONS / "node-problem-detector/holdfast-degraded.json").read_text())["rules"]
    chroot = f'[ "$3" = nagios ] && echo "PCIE {status} - {DRIVE}: slow - x1 | functions=2 errors=0"; exit {code}'
    script = install_script(tmp_path, "node-problem-detector/holdfast-check", chroot=chroot)
    assert run(script, *rule["args"]) == (condition, f"{DRIVE}: slow - x1")


@pytest.mark.parametrize("name", ["holdfast.json", "holdfast-degraded.json"])
def test_restart_of_node_problem_detector_reports_no_condition_before_its_check(name: str) -> None:
    directory = INTEGRATIONS / "node-problem-detector"
    document = json.loads((directory / name).read_text())
    assert (document["pluginConfig"]["skip_initial_status"], len(document["conditions"])) == (True, 1)
    assert f"/config/{name}" in (directory / "daemonset.yaml").read_text()
    assert name in (directory / "kustomization.yaml").read_text()


def test_node_problem_detector_can_reach_the_nats_server_of_its_node() -> None:
    manifest = (INTEGRATIONS / "node-problem-detector/daemonset.yaml").read_text()
    assert "\n      hostNetwork: true" in manifest
    assert "args: [--port=0, --prometheus-port=0]" in manifest


def test_every_pod_on_the_host_network_still_resolves_the_services_of_the_cluster() -> None:
    manifests = [file.read_text() for file in INTEGRATIONS.rglob("*.yaml")]
    pods = [pod for text in manifests for pod in re.findall(r"(?m)^( +)hostNetwork: true.*\n(.*)", text)]
    assert len(pods) == 2
    for indent, next_line in pods:
        assert next_line.startswith(f"{indent}dnsPolicy: ClusterFirstWithHostNet")


@pytest.mark.parametrize(
    ("setting", "url"),
    [
        ("#HOLDFAST_NATS_URL=nats://old", "unset"),
        ("HOLDFAST_NATS_URL=tls://a,tls://b", "tls://a,tls://b"),
        ('HOLDFAST_NATS_URL=nats://old\nHOLDFAST_NATS_URL="tls://a"', "tls://a"),
    ],
)
def test_check_uses_the_nats_server_of_the_services(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, setting: str, url: str
) -> None:
    monkeypatch.delenv("HOLDFAST_NATS_URL", raising=False)
    (tmp_path / "holdfast.conf").write_text(f"HOLDFAST_MODE=guard\n{setting}\n")
    script = install_script(tmp_path, "holdfast-check", holdfast='echo "${HOLDFAST_NATS_URL-unset}"')
    assert run(script, "slurm") == (0, url)


def test_check_that_cannot_run_reports_unknown(tmp_path: Path) -> None:
    """Python exits with 1 if it cannot start, which these callers would take for a device problem."""
    assert run(install_script(tmp_path, "holdfast-check", holdfast="exit 1"), "npd") == (
        3,
        "holdfast check cannot run here",
    )


@pytest.mark.parametrize(
    ("code", "reason", "update"),
    [
        (1, "", "State=DRAIN Reason=[HC] PCIe x"),
        (1, "+DRAIN Reason=fan broken", ""),
        (1, "+REBOOT_REQUESTED Reason=kernel [root@now]", "State=DRAIN Reason=[HC] PCIe x; earlier reason: kernel"),
        (1, "+DRAIN Reason=[HC] PCIe x [root@now]", ""),
        (1, "+DRAIN+REBOOT_ISSUED NextState=UNDRAIN", "State=FAIL Reason=[HC] PCIe x"),  # ASAP, in Slurm 24.11
        (0, "+DRAIN Reason=[HC] PCIe x [root@now]", "State=UNDRAIN"),
        (0, "+DRAIN+POWER_DOWN Reason=[HC] PCIe x [root@now]", ""),
        (0, "+DRAIN Reason=fan broken", ""),
        (3, "+DRAIN Reason=[HC] PCIe x [root@now]", ""),
    ],
)
def test_slurm_drains_for_a_device_and_resumes_only_what_it_has_drained(
    tmp_path: Path, code: int, reason: str, update: str
) -> None:
    scontrol = f'[ "$1" = update ] && echo "$3 $4" >> {tmp_path}/asked || echo "State=IDLE{reason}"'
    script = install_script(
        tmp_path,
        "slurm/health-check",
        holdfast_check=f"echo '[HC] PCIe x'; exit {code}",
        scontrol=scontrol,
        logger="true",
    )
    (tmp_path / "asked").touch()
    run(script)
    assert (tmp_path / "asked").read_text().strip() == update


DRAINED: Final = "State=IDLE+DRAIN Reason=[HC] PCIe x [root@10:00]"


@pytest.mark.parametrize(
    ("before", "after", "result"),
    [
        ([DRAINED], "DOWN+DRAIN Reason=[HC] PCIe x [root@10:00]", "resumed"),
        ([DRAINED], "DOWN+DRAIN Reason=[HC] PCIe x : Not responding [slurm@10:05]", "resumed"),  # Slurm 24.11
        ([DRAINED], "DOWN+FAIL Reason=[HC] PCIe x [root@10:00]", "resumed"),
        (
            [DRAINED, "State=IDLE+DRAIN Reason=[HC] PCIe x : reboot issued [slurm@10:02]"],
            "DOWN+DRAIN Reason=[HC] PCIe x : reboot issued [slurm@10:02]",
            "resumed",
        ),
        ([], "DOWN+DRAIN Reason=[HC] PCIe x [root@10:00]", "resumed"),  # diskless
        ([], "DOWN Reason=[HC] PCIe x [root@10:00]", "logged"),  # as 0.8.0 has left it
        ([DRAINED], "DOWN Reason=[HC] PCIe x : Not responding [slurm@12:00]", "logged"),  # the drain has ended
        ([DRAINED], "DOWN+DRAIN Reason=[HC] PCIe x : Not responding [root@10:06]", "logged"),
        ([DRAINED], "DOWN+DRAIN Reason=fan broken [root@10:01]", "unchanged"),
        ([DRAINED], "DOWN+DRAIN+REBOOT_ISSUED Reason=[HC] PCIe x : reboot issued [slurm@10:02]", "unchanged"),
        ([DRAINED], "DOWN+DRAIN Reason=[HC] PCIe x [root@10:01]", "logged"),
        ([DRAINED], "DOWN+DRAIN Reason=[HC] PCIe x, waits for a part [root@10:00]", "logged"),
        (
            [DRAINED, "State=DOWN+DRAIN Reason=[HC] PCIe x [root@10:01]"],
            "DOWN+DRAIN Reason=[HC] PCIe x [root@10:01]",
            "logged",
        ),
        ([], "DOWN+DRAIN Reason=[HC] PCIe x : reboot issued : reboot complete [slurm@10:02]", "logged"),
        ([], "DOWN+DRAIN Reason=[HC] PCIe x : reboot issued : reboot timed out [slurm@10:02]", "logged"),
    ],
)
def test_slurm_resumes_a_repaired_node_only_if_its_outage_has_set_it_down(tmp_path, before, after, result):
    script = install_script(
        tmp_path,
        "slurm/health-check",
        holdfast_check=f"exit $(cat {tmp_path}/code)",
        scontrol=f"""case $1-$2 in
            update-*) echo "$3" >> {tmp_path}/updates ;;
            show-config) printf 'SlurmdUser              = root(0)\\nSlurmUser               = slurm(64030)\\n' ;;
            *) cat {tmp_path}/node ;;
        esac""",
        logger='echo "$@"',
    )
    (tmp_path / "updates").touch()

    def check(code, node):
        (tmp_path / "code").write_text(str(code))
        (tmp_path / "node").write_text(node)
        return run("env", f"PATH={tmp_path}:{os.environ['PATH']}", "SLURMD_NODENAME=n1", script)

    for node in before:
        assert check(1, node) == (0, "")
    code, logged = check(0, f"State={after}")
    assert (tmp_path / "updates").read_text() == ("State=RESUME\n" if result == "resumed" else "")
    if result == "logged":
        assert code == 1
        assert logged.endswith("type: scontrol update NodeName=n1 State=RESUME")
    else:
        assert (code, logged) == (0, "")


@pytest.mark.parametrize(
    ("code", "ends"), [(0, (0, "")), (1, (1, "die 1 check_pcie:  x")), (3, (0, "log check_pcie:  x"))]
)
def test_node_health_check_fails_for_a_device_but_not_for_unknown(
    tmp_path: Path, code: int, ends: tuple[int, str]
) -> None:
    script = install_script(tmp_path, "nhc/holdfast.nhc", holdfast_check=f"echo x; exit {code}")
    assert run("bash", "-c", f'die() {{ echo die "$@"; }}; log() {{ echo log "$@"; }}; . {script}; check_pcie') == ends


@pytest.mark.parametrize(
    ("calls", "is_reset"),
    [
        ("prepare begin -, start begin -, started begin -, stopped end -, release end -", True),
        ("prepare begin -, start begin -, started begin -, stopped end -, release end crashed", True),
        ("release end shutdown", True),  # the guest is older than the hook
        ("release end failed", False),
        ("prepare begin -, stopped end -, release end failed", False),
        ("prepare begin -, stopped end -, release end -", False),  # libvirt 9.0
        ("prepare begin -, release end -, prepare begin -, started begin -, release end -", True),
    ],
)
def test_libvirt_hook_resets_devices_only_after_a_guest_that_has_run(tmp_path, calls, is_reset):
    script = install_script(tmp_path, "libvirt/holdfast", holdfast='echo "$@"')
    assert run(script, "another guest", "prepare", "begin", "-", stdin=DOMAIN_XML) == (0, "")
    *earlier, last = [run(script, "guest", *call.split(), stdin=DOMAIN_XML) for call in calls.split(", ")]
    assert set(earlier) <= {(0, "")}
    assert last == (0, "reset 0000:3b:00.1 --yes --wait 60" if is_reset else "")
    assert [file.name for file in (tmp_path / "starting").iterdir()] == ["another guest"]


def test_the_libvirt_hook_resets_hostdev_interfaces(tmp_path: Path) -> None:
    script = install_script(tmp_path, "libvirt/holdfast", holdfast='echo "$2"')
    source = "<source><address type='pci' bus='0x5e' function='{}'/></source>"
    guest = f"""<domain><devices>
      <interface type='hostdev'>{source.format(1)}<address type='pci' bus='0x05'/></interface>
      <interface type='network'><actual type='hostdev'>{source.format(2)}</actual></interface>
      <interface type='hostdev'><source><address type='usb' bus='1' device='3'/></source></interface>
    </devices></domain>"""
    assert run(script, "guest", "release", "end", "-", stdin=guest) == (0, "0000:5e:00.1\n0000:5e:00.2")


@pytest.mark.parametrize(
    ("programs", "guest", "warning"),
    [
        ({}, DOMAIN_XML, "0000:3b:00.1"),
        ({"holdfast": "echo refused >&2; exit 3"}, DOMAIN_XML, "3: refused"),
        ({}, "<domain", "vm release end"),
        ({}, DOMAIN_XML.replace("0x3b", "bad"), "bad"),
    ],
    ids=["missing", "refused", "bad XML", "bad address"],
)
def test_the_libvirt_hook_warns_and_never_fails(
    tmp_path: Path, programs: dict[str, str], guest: str, warning: str
) -> None:
    script = install_script(tmp_path, "libvirt/holdfast", **programs)
    completed = subprocess.run(
        (script, "vm", "release", "end"), input=guest, capture_output=True, text=True, check=False
    )
    assert (completed.returncode, completed.stdout) == (0, "")
    assert warning in completed.stderr


def test_slurm_finds_scontrol_beside_slurmd(tmp_path: Path) -> None:
    script = install_script(tmp_path, "slurm/health-check", holdfast_check="echo x; exit 1")
    for directory in ("bin", "sbin"):
        (tmp_path / "slurm" / directory).mkdir(parents=True)
    (scontrol := tmp_path / "slurm/bin/scontrol").write_text(
        '#!/bin/sh\n[ "$1" != update ] || echo "$3" > "$0.asked"\n'
    )
    scontrol.chmod(0o755)
    slurmd = shutil.copy("/bin/sh", tmp_path / "slurm/sbin/slurmd")
    assert run("env", "-i", str(slurmd), "-c", f"{script}; exit $?") == (0, "")
    assert scontrol.with_suffix(".asked").read_text() == "State=DRAIN\n"


@pytest.mark.parametrize(
    "programs",
    [
        {"holdfast_check": "exit 1"},
        {"holdfast_check": "exit 1", "scontrol": "exit 1"},
        {"holdfast_check": "exit 1", "scontrol": '[ "$1" != update ]'},
        {"scontrol": "true"},
    ],
    ids=["no scontrol", "no controller", "drain refused", "no Holdfast"],
)
def test_slurm_health_check_reports_its_own_failure(tmp_path: Path, programs: dict[str, str]) -> None:
    script = Path(install_script(tmp_path, "slurm/health-check", logger='echo "$@"', **programs))
    script.write_text(script.read_text().replace("scontrol", f"{tmp_path}/scontrol"))  # never that of a real cluster
    code, logged = run(str(script))
    assert (code, "daemon.err" in logged) == (1, True)


# Stands in for `holdfast hold`: prints its options, and runs the command after `--`.
HOLD: Final = 'while [ "$1" != -- ]; do printf "%s " "$1"; shift; done; shift; '


OBSERVE_REFUSAL: Final = find_mode_refusal(
    FabricState(mode=Mode.OBSERVE), Role.COORDINATOR, Address.parse("00:01.0")
).message


def start_gpu_reset(folder: Path, reset: str, gpus: str = "GPU-a", **programs: str) -> subprocess.Popen[str]:
    """Start the Job's command from values.yaml, with `folder` as both the host's root and the container's."""
    script = Path(
        install_script(folder, "nvsentinel/gpu-reset", chroot='shift; exec "$@"', gpu_reset=reset, **programs)
    )
    for gpu in ("0000:3b:00.0", "0000:5e:00.0"):
        (folder / "proc/driver/nvidia/gpus" / gpu).mkdir(parents=True)
    (folder / "proc/self").symlink_to("/proc/self")
    paths = {"host=/host": f"host={folder}", "/usr/local/bin/gpu_reset.sh": f"{folder}/gpu-reset"}
    paths["/host/usr/lib/holdfast/integrations/nvsentinel/gpu-reset"] = str(script if programs else folder / "absent")
    wrapper, values = script.read_text(), (INTEGRATIONS / "nvsentinel/values.yaml").read_text()
    for old, new in paths.items():
        wrapper, values = wrapper.replace(old, new), values.replace(old, new)
    script.write_text(wrapper)
    command = ("/bin/sh", "-c", values.partition("- |\n")[2].partition("volumeMounts:")[0])
    environment = {"NVIDIA_GPU_RESETS": gpus, "PATH": f"{folder}:{os.environ['PATH']}", "TMPDIR": str(folder)}
    return subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


@pytest.mark.parametrize(("named", "devices"), [("GPU-a,GPU-b", "GPU-a GPU-b"), ("", "0000:3b:00.0 0000:5e:00.0")])
def test_a_gpu_reset_runs_once_under_a_hold_even_if_it_fails(tmp_path: Path, named: str, devices: str) -> None:
    job = start_gpu_reset(tmp_path, "echo reset; exit 3", named, holdfast=f'{HOLD} exec "$@"')
    assert job.communicate() == (f"hold {devices} --drivers keep --wait 60 --override open reset\n", "")
    assert job.returncode == 3


@pytest.mark.parametrize(
    "programs",
    [{"holdfast": "exit 8"}, {"holdfast": f'echo "{OBSERVE_REFUSAL}"; exit 3'}, {"other": "true"}, {}],
    ids=["unreachable", "mode observe", "no command", "no package"],
)
def test_a_gpu_is_reset_with_a_warning_if_there_is_no_hold(tmp_path: Path, programs: dict[str, str]) -> None:
    job = start_gpu_reset(tmp_path, "echo reset; exit 9", **programs)
    output, warning = job.communicate()
    assert (job.returncode, output.splitlines()[-1]) == (9, "reset")
    assert "without a hold" in warning


@pytest.mark.parametrize("code", [3, 4], ids=["in use", "held"])
def test_no_gpu_is_reset_after_a_refusal(tmp_path: Path, code: int) -> None:
    job = start_gpu_reset(tmp_path, "echo reset", holdfast=f"exit {code}")
    assert (job.communicate()[0], job.returncode) == ("", code)


@pytest.mark.parametrize("holdfast", [f'{HOLD} exec "$@"', "exit 8"], ids=["held", "unreachable"])
def test_sigterm_reaches_the_gpu_reset(tmp_path: Path, holdfast: str) -> None:
    reset = "trap 'sleep 0.2; exit 9' TERM; echo running; for _ in $(seq 300); do sleep 0.1; done"
    job = start_gpu_reset(tmp_path, reset, holdfast=holdfast)
    assert job.stdout is not None
    assert job.stdout.readline().endswith("running\n")
    job.terminate()
    job.communicate()
    assert job.returncode == 9


def test_no_gpu_reset_starts_after_sigterm(tmp_path: Path) -> None:
    job = start_gpu_reset(tmp_path, "echo reset", holdfast="echo waiting; exec sleep 30")
    assert job.stdout is not None
    assert job.stdout.readline() == "waiting\n"
    job.terminate()
    assert (job.communicate()[0], job.returncode) == ("", 143)


def test_the_job_outlasts_a_gpu_reset_whose_hold_was_killed(tmp_path: Path) -> None:
    holdfast = f'{HOLD} "$@" & until [ -e {tmp_path}/running ]; do sleep 0.05; done; kill -KILL $$'
    job = start_gpu_reset(tmp_path, f"cd {tmp_path}; touch running; sleep 0.5; echo >> done", holdfast=holdfast)
    job.wait()
    assert (tmp_path / "done").read_text() == "\n"
    job.communicate()


@pytest.mark.parametrize(("programs", "code"), [({"holdfast": "exit 3"}, 3), ({}, 127)], ids=["refused", "missing"])
def test_the_systemd_drop_in_warns_and_succeeds(tmp_path: Path, programs: dict[str, str], code: int) -> None:
    unit = Path(install_script(tmp_path, "systemd/holdfast-reset.conf", **programs)).read_text()
    line = unit.partition("ExecStartPre=")[2].replace("\\\n", " ").replace("$$", "$")
    command = shlex.split(line.lstrip("-+"))
    environment = {"PATH": os.environ["PATH"], "PCIE_DEVICE": "3b:00.0"}
    completed = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    assert f"3b:00.0 failed with exit code {code}" in completed.stderr


@pytest.mark.parametrize("check", ["check_pcie", "{ check_pcie & wait $!; }"], ids=["nhc", "nhc -f"])
@pytest.mark.parametrize(("code", "expected"), [(0, "resumed n1"), (1, "drained"), (3, "")])
def test_nhc_resumes_a_node_only_if_its_health_is_known(tmp_path: Path, check: str, code: int, expected: str) -> None:
    script = install_script(tmp_path, "nhc/holdfast.nhc", holdfast_check=f"exit {code}")
    nhc = f'die() {{ echo drained; }}; log() {{ :; }}; ONLINE_NODE="echo resumed"; . "$0"; {check} && ($ONLINE_NODE n1)'
    assert run("bash", "-c", nhc, script)[1] == expected


def test_nhc_with_its_own_online_command_resumes_no_node_of_unknown_health(tmp_path):
    script = install_script(tmp_path, "nhc/holdfast.nhc", holdfast_check="exit 3")
    nhc = 'log() { :; }; . "$0"; ONLINE_NODE="echo resumed"; check_pcie && $ONLINE_NODE'
    assert run("bash", "-c", nhc, script) == (0, "")


@pytest.mark.parametrize("text", ["the slot's card", "'; echo run; '", 'a "b" $(echo c) `echo d` \\ *'])
def test_nhc_drains_a_node_whatever_the_text(tmp_path, text):
    """NHC 1.4 evaluates the text between single quotes."""
    script = install_script(tmp_path, "nhc/holdfast.nhc", holdfast_check=f"printf %s {shlex.quote(text)}; exit 1")
    nhc = """die() { shift; eval printf %s "'$*'"; }; . "$0"; check_pcie"""
    assert run("bash", "-c", nhc, script) == (1, "check_pcie:  " + text.replace("'", "\N{RIGHT SINGLE QUOTATION MARK}"))
