"""Start the services of a test by forking a process that has imported them. The imports are most of a real start.

Each test process has its own server, which exits with it. Only a parent learns an exit code, so each service gets a
parent of its own, which reports the process ID and later the exit code on a pipe.
"""

import asyncio
import atexit
import json
import os
import runpy
import signal
import socket
import subprocess
import sys
from functools import cache
from pathlib import Path

from holdfast.shared.processes.process import _MAX_LINE_BYTES, set_up_child_process
from holdfast.shared.protocol.routes import SIMULATOR_SERVICES

_MAX_REQUEST_BYTES = 1 << 20
# A fork cannot apply these, because the interpreter or the dynamic linker reads them when it starts.
_START_UP_VARIABLES = ("PYTHONPATH", "LD_PRELOAD")


def can_fork(service, environment):
    """Return whether a fork behaves like a new process with this environment."""
    return service in SIMULATOR_SERVICES and environment.keys().isdisjoint(_START_UP_VARIABLES)


class ForkedProcess:
    """A service, with the members of asyncio's Process that ChildProcess uses."""

    def __init__(self, pid, stdout, reports):
        self.pid, self.stdout, self.returncode = pid, stdout, None
        self._exit = asyncio.create_task(self._read_exit_code(reports))

    async def _read_exit_code(self, reports):
        self.returncode = int(await reports.read())

    async def wait(self):
        await asyncio.shield(self._exit)
        return self.returncode

    def send_signal(self, number):
        if self.returncode is None:
            os.kill(self.pid, number)


async def fork_service(service, environment):
    """Start a service like `python -m`, with its stdout and stderr merged."""
    (output, output_end), (report, report_end) = os.pipe(), os.pipe()
    request = json.dumps([service, environment, str(Path.cwd())]).encode()
    socket.send_fds(_connect(), [request], [output_end, report_end])
    os.close(output_end)
    os.close(report_end)
    stdout, reports = await _open_reader(output), await _open_reader(report)
    pid = await reports.readline()
    assert pid, "the fork server has exited"
    return ForkedProcess(int(pid), stdout, reports)


async def _open_reader(pipe):
    reader = asyncio.StreamReader(limit=_MAX_LINE_BYTES)
    protocol = asyncio.StreamReaderProtocol(reader)
    await asyncio.get_running_loop().connect_read_pipe(lambda: protocol, os.fdopen(pipe, "rb", buffering=0))
    return reader


@cache
def _connect():
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        server = subprocess.Popen((sys.executable, "-u", "-P", __file__), stdin=theirs, process_group=0)
    atexit.register(server.wait)
    atexit.register(ours.close)  # this runs first, and ends the server
    return ours


def _serve():
    """Fork for each request. Return that request in the process of its service."""
    for service in SIMULATOR_SERVICES:
        runpy.run_module(f"holdfast.services.{service}", run_name="imported")
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # children are reaped automatically
    with socket.socket(fileno=os.dup(sys.stdin.fileno())) as requests:
        while True:
            request, pipes, _, _ = socket.recv_fds(requests, _MAX_REQUEST_BYTES, 2)
            if not request:
                sys.exit()
            if not os.fork():
                _fork_and_report(*pipes)
                return json.loads(request)
            for pipe in pipes:
                os.close(pipe)


def _fork_and_report(output, report):
    """Return only in the child."""
    set_up_child_process()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    if pid := os.fork():
        os.close(output)
        os.write(report, b"%d\n" % pid)
        os.write(report, b"%d" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
        os._exit(0)
    set_up_child_process()
    null = os.open(os.devnull, os.O_RDONLY)
    for file, stream in ((null, sys.stdin), (output, sys.stdout), (output, sys.stderr)):
        os.dup2(file, stream.fileno())
    for file in (null, output, report):
        os.close(file)


def _run_service(service, environment, directory):
    os.chdir(directory)
    os.environ.clear()
    os.environ.update(environment)
    runpy.run_module(f"holdfast.services.{service}", run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    _run_service(*_serve())
