"""The kill of a broken hold reaches its tool, and spares what --before and --after have left running."""

import os
import secrets
import signal
import subprocess

import pytest

from holdfast.shared.keeper.messages import LEASE_KEY_ENV_VARIABLE, LEASE_SESSION_ENV_VARIABLE
from holdfast.shared.keeper.watch import HoldProcesses
from holdfast.shared.protocol.fabric import hash_client_key

pytestmark = pytest.mark.system


def test_kill_spares_a_daemon_of_after():
    key = secrets.token_hex()
    of_after = {**os.environ, LEASE_KEY_ENV_VARIABLE: key}
    of_tool = {**of_after, LEASE_SESSION_ENV_VARIABLE: str(os.getsid(0))}
    with (
        subprocess.Popen(["cat"], stdin=subprocess.PIPE, env=of_after, start_new_session=True) as daemon,
        subprocess.Popen(["cat"], stdin=subprocess.PIPE, env=of_tool) as tool,
    ):
        HoldProcesses(hash_client_key(key), os.getuid(), ()).kill()
        assert tool.wait(60) == -signal.SIGKILL
    assert daemon.returncode == 0
