"""The shipped Slurm script runs in a loop on a real kernel, while a drive is held, reset and escalated."""

import contextlib
import sys

import pytest

from holdfast.shared.base.errors import ExitCode
from holdfast.shared.protocol.fabric import Mode

from .holdfast import REPOSITORY, precompile
from .packages import UnavailableError
from .recovery.bed import boot_recovery_bed
from .recovery.model import Card

pytestmark = pytest.mark.timeout(1200)
PORT, DRIVE = Card.NVME.port, Card.NVME.function
# The guest has neither the package nor Slurm. Its `holdfast-check` and `scontrol` record their results.
SET_UP = rf"""mkdir /run/slurm; cd /run/slurm; touch reason updates results
sed 's,/usr/bin/holdfast-check,/run/slurm/check,' {REPOSITORY}/deploy/integrations/slurm/health-check > health-check
cat > check.py <<'END'
import runpy
from holdfast.services.console.check import ledger_scan, service_scan
ledger_scan._LEDGER_TIMEOUT_S = service_scan._TIMEOUT_S = 120  # an emulated processor needs over 10 s for the imports
runpy.run_module("holdfast", run_name="__main__")
END
cat > check <<'END'
#!/bin/sh
line=$({sys.executable} check.py check --for "$@"); code=$?
echo "$code $line" >> results; echo "$line"; exit $code
END
cat > scontrol <<'END'
#!/bin/sh
case $1 in update) echo "$3" >> updates; echo "$3 $4" > reason ;; *) echo "NodeName=$4 $(cat reason)" ;; esac
END
chmod +x check scontrol
"""
LOOP = "cd /run/slurm; while [ -e run ]; do PATH=$PWD:$PATH sh health-check; done"


@pytest.fixture
def bed(kernel, tmp_path):
    try:
        with boot_recovery_bed(kernel, tmp_path) as booted:
            precompile()
            booted.guest.run(SET_UP)
            booted.ensure_holdfast(Mode.PROTECT)
            yield booted
    except UnavailableError as missing:
        pytest.skip(str(missing))


@contextlib.contextmanager
def run_health_checks(bed):
    bed.guest.run("touch /run/slurm/run")
    loop = bed.guest.start(
        LOOP,
        PYTHONPATH=str(REPOSITORY),
        HOLDFAST_LEDGER="/run/holdfast/ledger",
        HOLDFAST_NATS_URL=bed.holdfast.url.replace("127.0.0.1", "10.0.2.2"),
        HOLDFAST_HOST=bed.host,
        HOLDFAST_TLS="off",
    )
    yield
    bed.guest.run("rm /run/slurm/run")
    loop.wait()


def read(bed, name):
    return bed.guest.run(f"cat /run/slurm/{name}").splitlines()


def test_only_a_dead_drive_drains_the_node_and_its_escalation_does_not_resume_it(bed):
    holdfast = bed.holdfast
    with run_health_checks(bed):
        with holdfast.hold(PORT, "--drivers", "unbind"):
            bed.links.act("stuck 3", PORT)
            bed.guest.eventually(lambda: read(bed, "results"), "a check during the hold")
            bed.links.act("restore", PORT)
        while len(read(bed, "results")) < 2:
            assert (result := holdfast.run("reset", DRIVE, "--method", "bus", "--yes", "--wait", "60"))[0] == 0, result
        assert (read(bed, "updates"), {line[0] for line in read(bed, "results")}) == ([], {"0"}), read(bed, "results")

        bed.links.act("silent 3", PORT)
        bed.guest.eventually(lambda: read(bed, "updates"), "the drain")
        before = len(read(bed, "results"))
        code, output = holdfast.run("reset", DRIVE, "--escalate", "--yes", "--wait", "60", timeout_s=600)
        assert (code, len(read(bed, "results")) > before) == (ExitCode.FAILED, True), output
    print(output, *read(bed, "results"), sep="\n")  # noqa: T201
    assert read(bed, "updates") == ["State=DRAIN"], read(bed, "results")
