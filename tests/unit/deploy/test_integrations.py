"""What others call, each run as its caller does. What a script names in /usr/bin is the test's own here."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from tests.unit.console.forensics.audit.audit_images import DRIVE, drive, port
from tests.unit.console.readings.test_sysfs import put

GIVEN: Final = Path(__file__).parents[3] / "deploy/integrations"
GUEST: Final = """<domain><devices>
  <hostdev type='usb'><source><address bus='1' device='3'/></source></hostdev>
  <hostdev type='pci'><source><address domain='0x0000' bus='0x3b' slot='0x00' function='0x1'/></source>
    <address type='pci' domain='0x0000' bus='0x05' slot='0x00' function='0x0'/></hostdev>
</devices></domain>"""


def put_script(folder: Path, script: str, **programs: str) -> str:
    """Copy a script into a folder that is its /usr/bin, with these programs of one line."""
    for name, line in programs.items():
        (folder / name.replace("_", "-")).write_text(f"#!/bin/sh\n{line}\n")
    copy = folder / "script"
    copy.write_text(
        (GIVEN / script)
        .read_text()
        .replace("/usr/bin/holdfast", f"{folder}/holdfast")
        .replace("=/usr/bin:", f"={folder}:/usr/bin:")
    )
    for file in folder.iterdir():
        file.chmod(0o755)
    return str(copy)


def run(*command: str, stdin: str = "") -> tuple[int, str]:
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)
    return done.returncode, done.stdout.strip()


def test_a_rule_of_node_problem_detector_sees_a_device_die_and_come_back(tmp_path: Path) -> None:
    document = json.loads((GIVEN / "node-problem-detector/holdfast.json").read_text())
    (rule,), (condition,) = document["rules"], document["conditions"]
    assert (rule["path"], rule["condition"]) == ("/usr/bin/holdfast-check", condition["type"])
    (programs := tmp_path / "bin").mkdir()
    script = put_script(programs, "holdfast-check", holdfast=f'exec {sys.executable} -m holdfast "$@"')
    put(tmp_path / "bus", port(), driver="pcieport")
    config = put(tmp_path / "bus", drive(), driver="nvme") / "config"
    rule_here = (script, *rule["args"], "--sysfs", str(tmp_path / "bus"))
    assert run(*rule_here) == (0, "2 functions, no problems")
    config.write_bytes(b"\xff" * 256)
    assert run(*rule_here) == (1, f"{DRIVE}: does not respond")
    config.write_bytes(drive().config)
    assert run(*rule_here)[0] == 0


def test_where_holdfast_cannot_run_nothing_is_known_of_the_host(tmp_path: Path) -> None:
    """Python ends with 1 when it cannot start, and to these callers that is trouble."""
    assert run(put_script(tmp_path, "holdfast-check", holdfast="exit 1"), "npd") == (
        3,
        "holdfast check cannot run here",
    )


@pytest.mark.parametrize(
    ("code", "reason", "asked"),
    [
        (1, "", "State=DRAIN Reason=[HC] PCIe x"),
        (1, " Reason=fan broken", ""),
        (1, " Reason=[HC] PCIe x [root@now]", ""),
        (0, " Reason=[HC] PCIe x [root@now]", "State=RESUME"),
        (0, " Reason=fan broken", ""),
        (3, " Reason=[HC] PCIe x [root@now]", ""),
    ],
)
def test_slurm_drains_for_a_device_and_resumes_only_what_it_has_drained(
    tmp_path: Path, code: int, reason: str, asked: str
) -> None:
    scontrol = f'[ "$1" = update ] && echo "$3 $4" >> {tmp_path}/asked || echo "State=IDLE{reason}"'
    script = put_script(
        tmp_path, "slurm/health-check", holdfast_check=f"echo '[HC] PCIe x'; exit {code}", scontrol=scontrol
    )
    (tmp_path / "asked").touch()
    run(script)
    assert (tmp_path / "asked").read_text().strip() == asked


@pytest.mark.parametrize(
    ("code", "ends"), [(0, (0, "")), (1, (1, "die 1 check_pcie:  x")), (3, (0, "log check_pcie:  x"))]
)
def test_node_health_check_fails_for_a_device_and_not_where_nothing_is_known(
    tmp_path: Path, code: int, ends: tuple[int, str]
) -> None:
    script = put_script(tmp_path, "nhc/holdfast.nhc", holdfast_check=f"echo x; exit {code}")
    assert run("bash", "-c", f'die() {{ echo die "$@"; }}; log() {{ echo log "$@"; }}; . {script}; check_pcie') == ends


def test_the_devices_of_a_guest_are_reset_when_it_has_ended(tmp_path: Path) -> None:
    script = put_script(tmp_path, "libvirt/holdfast", holdfast='echo "$@"')
    assert run(script, "guest", "prepare", "begin", "-", stdin=GUEST) == (0, "")
    assert run(script, "guest", "release", "end", "-", stdin=GUEST) == (0, "reset 0000:3b:00.1 --yes --wait 60")


@pytest.mark.parametrize(("named", "held"), [("GPU-a,GPU-b", "GPU-a GPU-b"), ("", "0000:3b:00.0 0000:5e:00.0")])
def test_the_gpus_of_a_reset_are_held_while_the_container_resets_them(tmp_path: Path, named: str, held: str) -> None:
    script = put_script(tmp_path, "nvsentinel/gpu-reset", chroot='shift; echo "$@"; exit 4')
    for gpu in ("0000:3b:00.0", "0000:5e:00.0"):
        (tmp_path / "proc/driver/nvidia/gpus" / gpu).mkdir(parents=True)
    (tmp_path / "proc/self").mkdir()
    (tmp_path / "proc/self/stat").write_text("8 (cut) R 7 1\n")
    text = Path(script).read_text().replace("host=/host", f"host={tmp_path}")
    code, asked = run("env", f"NVIDIA_GPU_RESETS={named}", f"PATH={tmp_path}:/usr/bin:/bin", "sh", "-c", text)
    assert code == 4, "the Job's result is that of the reset"
    reset = "chroot /proc/7/root /usr/local/bin/gpu_reset.sh"
    assert asked == f"{tmp_path}/holdfast hold {held} --drivers keep --wait 60 -- {reset}"
