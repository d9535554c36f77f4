"""Record with kprobes what user space reads of a card, so that the record does not depend on Holdfast's own code."""

import contextlib
import re
import sys
from typing import Final, NamedTuple

from . import command_loop
from .holdfast import REPOSITORY

_TRACING: Final = "/sys/kernel/tracing"
_INSTANCE: Final = f"{_TRACING}/instances/card_reads"
_PROBES: Final = {
    "read": "pci_read_config name=+0(+0($arg2)):string offset=$arg5:u32 length=$arg6:u32",
    "link_up": "link_ports:finish_training",
}
_EVENT: Final = re.compile(
    r"^ *(\S.*?) +\[\d+\].* ([\d.]+): (read|link_up): .*?(?:offset=(\d+) length=(\d+))?$", re.MULTILINE
)
_RESULTS: Final = "/run/commands.txt"


class Read(NamedTuple):
    link_age_s: float  # since the link last came up
    process: str
    offset: int
    length: int


@contextlib.contextmanager
def record_reads(guest, function):
    """Yield a list that afterwards has the reads of a function since the first link-up at any port."""
    reads = []
    definitions = "; ".join(f"echo 'p:card/{name} {probe}'" for name, probe in _PROBES.items())
    guest.run(
        f"({definitions}) >> {_TRACING}/kprobe_events && mkdir {_INSTANCE} && cd {_INSTANCE} && echo mono > trace_clock"
        f" && echo 'name == \"{function}\"' > events/card/read/filter && echo 1 > events/card/enable"
    )
    try:
        yield reads
        trace = guest.run(f"cat {_INSTANCE}/trace")
    finally:
        guest.run(f"rmdir {_INSTANCE}; printf -- '-:card/%s\\n' {' '.join(_PROBES)} >> {_TRACING}/kprobe_events")
    up_at = None
    for process, at, event, offset, length in _EVENT.findall(trace):
        if event == "link_up":
            up_at = float(at)
        elif up_at is not None:
            reads.append(Read(float(at) - up_at, process, int(offset), int(length)))


@contextlib.contextmanager
def run_in_a_loop(guest, holdfast, *commands):
    """Run the commands in the guest during the block. Yield a function that returns how many have ended."""

    def count_runs():
        return int(guest.run(f"wc -l < {_RESULTS}"))

    guest.run(f": > {_RESULTS}")
    loop = guest.start(
        f"exec {sys.executable} -m {command_loop.__name__} {_RESULTS} {' '.join(commands)} > /run/commands.log 2>&1",
        PYTHONPATH=str(REPOSITORY),
        **holdfast.guest_client_environment,
    )
    try:
        guest.eventually(lambda: count_runs() >= len(commands), "the first run of each command")
        yield count_runs
    finally:
        guest.run(f"rm {_RESULTS}")
        loop.wait()
