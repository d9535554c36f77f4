"""Measure `holdfast status` and the startup of services against bare interpreters."""

import asyncio
import time
from collections.abc import Awaitable
from pathlib import Path
from typing import Final

from holdfast.services.laboratory.stack.subprocess_stack import SIMULATOR_SERVICES, SubprocessStack
from holdfast.shared.examples import DATA_DIRECTORY

from .benchmark import SamplesWithBaseline, Trial
from .programs import time_python
from .rig import BenchRig

_TOPOLOGY_PATH: Final = DATA_DIRECTORY / "lab.toml"
_MEASURED_SERVICE: Final = "hotplug"
_STATUS_SAMPLES: Final = 5
_ONE_REQUEST_SCRIPT: Final = """\
import asyncio, os, click, nats
async def ping():
    async with await nats.connect(os.environ["HOLDFAST_NATS_URL"]) as client:
        await client.request("$SRV.PING")
asyncio.run(ping())
"""
_STOP_GRACE_S: Final = 10.0
_IMPORT_ONLY_FLAG: Final = "--print-config"  # a service has imported everything by then, except:
_LAZILY_IMPORTED_MODULES: Final = (
    "holdfast.shared.runtime.bus._nats",
    "holdfast.shared.runtime.service._health_server",
)
# Runs a module as `python -m` does, and at exit writes the names of all imported modules to a file.
_LIST_IMPORTS_SCRIPT: Final = """\
import atexit, runpy, sys
file, *sys.argv = sys.argv[1:]
atexit.register(lambda: open(file, "w").write("\\n".join(name for name in sys.modules if not name.startswith("__"))))
runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
"""
# Imports every module in such a file, and skips names that cannot be imported.
_IMPORT_LISTED_SCRIPT: Final = """\
import contextlib, importlib, sys
for name in open(sys.argv[1]).read().split():
    with contextlib.suppress(ImportError):
        importlib.import_module(name)
"""


async def measure_startup(rig: BenchRig) -> Trial:
    """Measure the startup of a command, of one service, and of the whole stack."""
    environment = {"HOLDFAST_NATS_URL": rig.stack.url, "HOLDFAST_HOST": rig.session.host}

    async def list_imports(module: str) -> Path:
        """Return a file that lists the modules that a service imports."""
        file = rig.stack.state_dir / module
        if not file.exists():
            await time_python("-c", _LIST_IMPORTS_SCRIPT, str(file), module, _IMPORT_ONLY_FLAG, **environment)
            file.write_text("\n".join((file.read_text(), *_LAZILY_IMPORTED_MODULES)))
        return file

    async def time_bare_imports(*files: Path) -> tuple[float]:
        """Time the import of the modules in these files, in one parallel interpreter for each file."""
        return (
            await _time_awaitable(
                asyncio.gather(*(time_python("-c", _IMPORT_LISTED_SCRIPT, str(file)) for file in files))
            ),
        )

    services = {service: await list_imports(f"holdfast.services.{service}") for service in SIMULATOR_SERVICES}
    status = []
    one_request = []
    for _ in range(_STATUS_SAMPLES):
        status.append(await time_python("-m", "holdfast", "status", **environment))
        one_request.append(await time_python("-c", _ONE_REQUEST_SCRIPT, **environment))
    await rig.stack.processes[_MEASURED_SERVICE].stop(_STOP_GRACE_S)
    service = await _time_awaitable(rig.stack.restart(_MEASURED_SERVICE))
    return Trial(
        (
            SamplesWithBaseline(tuple(status), tuple(one_request)),
            SamplesWithBaseline((service,), await time_bare_imports(services[_MEASURED_SERVICE])),
            SamplesWithBaseline((await _time_stack_startup(),), await time_bare_imports(*services.values())),
        )
    )


async def _time_awaitable(work: Awaitable[object]) -> float:
    start_time = time.perf_counter()
    await work
    return time.perf_counter() - start_time


async def _time_stack_startup() -> float:
    """Return the time until a second stack is ready."""
    start_time = time.perf_counter()
    async with SubprocessStack(_TOPOLOGY_PATH):
        return time.perf_counter() - start_time
