"""Real Slurm starts no job on a node with a failure, and keeps every request of an administrator."""

import os
import shutil
import signal
import subprocess
import time

import pytest

from tests.integration.slurm import start_cluster, wait_for

pytestmark = pytest.mark.skipif(
    os.getuid() != 0 or not shutil.which("slurmd") or subprocess.call(["unshare", "-n", "true"]) != 0,
    reason="needs root, network namespaces, and the packages slurmctld, slurmd and iproute2",
)
FAILURE = '[HC] PCIe 0000:3b:00.0: it\'s "dead" State=RESUME Reason=x $(id) *'
HEALTHY = "[HC] PCIe no problems"


@pytest.fixture
def cluster():
    with start_cluster() as started:
        yield started


def occupy(cluster):
    cluster.run("salloc", "--no-shell")


def reboot(cluster, code, summary):
    """End the node's job, and start slurmd again as after the reboot that Slurm then requests."""
    cluster.run("scancel", "--user", "root")
    wait_for(lambda: "REBOOT_ISSUED" in cluster.read_node()[0])
    cluster.stop("slurmd")
    time.sleep(3)  # Slurm compares the times of the request and of the boot in whole seconds
    cluster.report(code, summary, once=bool(code))  # a later check would hide a gap
    cluster.start("slurmd", "-D", "-N", "node", "-b", "-f", f"{cluster.root}/slurm.conf", SLURM_CONF="/none")
    return wait_for(lambda: "REBOOT_ISSUED" not in (state := cluster.read_node()[0]) and state)


def test_an_idle_or_busy_node_is_drained_until_its_repair(cluster):
    for state in ("IDLE", "MIXED"):
        cluster.report(1, FAILURE)
        assert (cluster.read_node(), cluster.starts_jobs()) == (({state, "DRAIN"}, FAILURE), False)
        cluster.report(3, "unknown")
        assert not cluster.starts_jobs()
        cluster.report(0, HEALTHY)
        wait_for(lambda state=state: cluster.read_node() == ({state}, ""))
        occupy(cluster)
    assert cluster.starts_jobs()


def test_the_drain_of_an_administrator_stays(cluster):
    cluster.run("scontrol", "update", "NodeName=node", f"Comment=see Reason={FAILURE}")
    for state in ("DRAIN", "FAIL"):
        cluster.run("scontrol", "update", "NodeName=node", f"State={state}", f"Reason=fan Reason={HEALTHY}")
        before = cluster.read_node()
        for result in ((1, FAILURE), (0, HEALTHY)):
            cluster.report(*result)
            assert (cluster.read_node(), cluster.starts_jobs()) == (before, False)


@pytest.mark.parametrize(("option", "is_first"), [("reason=kernel", True), ("ASAP", True), ("ASAP", False)])
def test_a_requested_reboot_survives_the_repair(cluster, option, is_first):
    occupy(cluster)
    if not is_first:
        cluster.report(1, FAILURE)
    cluster.run("scontrol", "reboot", option, "node")
    for result in ((1, FAILURE), (0, HEALTHY)):
        cluster.report(*result)
        state, reason = cluster.read_node()
        assert (state, cluster.starts_jobs()) == ({"MIXED", "DRAIN", "REBOOT_REQUESTED"}, False)
        assert option.partition("=")[2] in reason
    reboot(cluster, 0, HEALTHY)
    wait_for(cluster.starts_jobs)


@pytest.mark.parametrize("options", ["reason=kernel", "ASAP", "nextstate=RESUME reason=kernel"])
def test_a_node_that_returns_from_its_reboot_with_a_failure_starts_no_job(cluster, options):
    occupy(cluster)
    cluster.run("scontrol", "reboot", *options.split(), "node")
    assert reboot(cluster, 1, FAILURE) & {"DRAIN", "FAIL"}
    assert not cluster.starts_jobs()
    cluster.report(0, HEALTHY)
    wait_for(cluster.starts_jobs)


def test_without_a_reply_from_slurmctld_the_script_logs_one_line_and_changes_nothing(cluster):
    cluster.stop("slurmd")
    cluster.report(1, FAILURE)
    cluster.daemons["slurmctld"].send_signal(signal.SIGSTOP)
    result = cluster.attempt("env", "SLURMD_NODENAME=node", "timeout", "60", f"{cluster.root}/health-check")
    cluster.daemons["slurmctld"].send_signal(signal.SIGCONT)
    assert (result.returncode, len((result.stdout + result.stderr).splitlines())) == (1, 1), result
    assert "DRAIN" not in cluster.read_node()[0]
