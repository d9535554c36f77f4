"""`python -m tests.guest.command_loop FILE COMMAND...`: run `holdfast` commands in turn, until FILE is deleted.

Each runs in a new process that has its imports already, because they take half a minute in the guest. Its name and its
exit code are appended to FILE.
"""

import importlib
import json
import os
import sys
from pathlib import Path

from holdfast.services.console.__main__ import main


def run_in_child(command, modules_file):
    if child := os.fork():
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    sys.argv, code = ["holdfast", command], 1
    try:
        main()
        code = 0
    except SystemExit as end:
        code = int(end.code or 0)
    finally:
        modules_file.write_text(json.dumps([name for name in sys.modules if name.startswith("holdfast.")]))
        sys.stdout.flush()
        os._exit(code)


def loop(file, commands):
    modules_file = file.with_suffix(".modules")
    importlib.import_module("holdfast.services.console.app")
    with file.open("a", buffering=1) as results:
        while file.exists():
            for command in commands:
                code = run_in_child(command, modules_file)
                for name in json.loads(modules_file.read_text()):
                    importlib.import_module(name)
                results.write(f"{command} {code}\n")


if __name__ == "__main__":
    loop(Path(sys.argv[1]), sys.argv[2:])
