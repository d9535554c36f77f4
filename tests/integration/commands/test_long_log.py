"""`holdfast explain` on a long log, as a real process."""

import contextlib
import os
import signal
import subprocess
import sys
from functools import partial
from itertools import islice

from holdfast.services.laboratory.bench.logs import generate_noise

EXPLAIN = (sys.executable, "-m", "holdfast", "explain", "-")
NOISE = "".join(f"[   10.000000] {message}\n" for message in islice(generate_noise(), 20_000)).encode()


def test_a_terminal_shows_the_progress_and_ctrl_c_stops_it():
    master, terminal = os.openpty()
    environment = os.environ | {"TERM": "xterm"}
    enable_sigint = partial(signal.signal, signal.SIGINT, signal.SIG_DFL)  # the test runner may ignore it
    with subprocess.Popen(
        EXPLAIN,
        stdin=subprocess.PIPE,
        stdout=terminal,
        stderr=terminal,
        env=environment,
        preexec_fn=enable_sigint,  # noqa: PLW1509
    ) as process:
        os.close(terminal)
        process.stdin.write(NOISE)  # the pipe stays open, so the command cannot finish
        shown = b""
        while b"reading" not in shown:
            shown += os.read(master, 4096)

        process.send_signal(signal.SIGINT)

        with contextlib.suppress(OSError):  # EIO: the command has closed the terminal
            while True:
                shown += os.read(master, 4096)
    os.close(master)
    assert process.returncode == 128 + signal.SIGINT
    assert b"Traceback" not in shown
    assert shown.rfind(b"\x1b[?25h") > shown.rfind(b"\x1b[?25l"), "the cursor is visible again"


def test_a_pipe_gets_no_progress():
    done = subprocess.run(EXPLAIN, input=NOISE, capture_output=True, check=True)

    assert done.stderr == b""
