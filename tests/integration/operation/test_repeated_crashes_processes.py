"""Repeated crashes that a simulation cannot have: in a handler of nats-py, and in the simulator's own process."""

import shlex
import sys

import pytest

from holdfast.shared.base.errors import ExitCode
from tests.integration.cli import Cli
from tests.side_by_side.mixed_stack import start_mixed_stack
from tests.topologies import slot

RUN_WITH_BUG = """
import runpy, sys
from holdfast.services.fabric.server import FabricServer
from holdfast.services.machine.endpoints import MachineEndpoints
from holdfast.shared.protocol.fabric import Open

def submit(self, role_request, submit=FabricServer.submit):
    if isinstance(role_request.request.message, Open) and role_request.request.message.cause == "user_reset":
        raise KeyError("a bug")
    return submit(self, role_request)

async def handle_inject(self, request):
    raise KeyError("a bug")

FabricServer.submit = submit
MachineEndpoints._handle_inject = handle_inject
runpy.run_module(sys.argv.pop(), run_name="__main__")
"""


@pytest.mark.parametrize(
    ("service", "command"), [("fabric", "reset 0000:01:00.0 --yes"), ("machine", "inject dpc 0000:00:01.0")]
)
async def test_doctor_names_a_process_that_crashes_at_each_request(tmp_path, service, command):
    python = tmp_path / "python"  # called as: python -P -m MODULE
    python.write_text(f'#!/bin/sh\nexec {shlex.join((sys.executable, "-c", RUN_WITH_BUG))} "$3"\n')
    python.chmod(0o755)
    async with start_mixed_stack(slot(1), tmp_path, python, {service}) as bench:

        async def fail_once_more():
            await Cli(bench).run(*command.split(), "--timeout", "2s")
            code, out, _ = await Cli(bench).run("doctor", "--json")
            return (code, out) if "keeps repeating" in out else None

        code, out = await bench.eventually(fail_once_more, "doctor reports the crashes", timeout_s=180)
        assert code == ExitCode.FAILED
        (line,) = (line for line in out.splitlines() if "keeps repeating (KeyError: 'a bug')" in line)
        assert f'"service {service}"' in line
