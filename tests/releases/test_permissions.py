"""The services of this release on a NATS server whose permissions an earlier release wrote."""

import json

from holdfast.shared.examples import DATA_DIRECTORY
from tests.integration.bench import make_bench
from tests.integration.cli import Cli
from tests.integration.secured import make_keys

from .permissions import write_permissions

RELEASE = "1116da47"
MISSING = {
    "service fabric": "pcie.lab.fabric.coordinator.claim, pcie.lab.fabric.hotplug.hand_over, "
    "pcie.lab.fabric.hotplug.progress",
    "service machine": "pcie.lab.drivers",
}


async def wait_for_doctor(bench, missing):
    """Wait until `doctor` names exactly these subjects, and the remedy, and all other services are healthy."""

    async def is_reported():
        _, out, _ = await Cli(bench).run("doctor", "--json")
        print(out)  # noqa: T201 - shown if the test fails
        services = [check for check in map(json.loads, out.splitlines()) if check["name"].startswith("service ")]
        problems = {check["name"]: check for check in services if check["grade"] != "ok"}
        are_named = problems.keys() == missing.keys() and all(
            check["grade"] == "warning"
            and f"lack {missing[name]}, so" in check["says"]
            and "keys init" in check["says"]
            for name, check in problems.items()
        )
        return (bool(services) and are_named) or None

    await bench.eventually(is_reported, f"doctor reports {missing}")


async def test_holds_work_and_doctor_names_the_missing_permissions(tmp_path):
    keys = make_keys(tmp_path / "keys")
    write_permissions(RELEASE, keys)
    async with make_bench((DATA_DIRECTORY / "lab.toml").read_text(), tmp_path, keys=keys) as bench:
        code, out, err = await Cli(bench).run("hold", "5e:00.0", "--", "true")
        assert (code, "kept" in out + err) == (0, True), err
        await wait_for_doctor(bench, MISSING)
        fabric = bench.stack.processes["fabric"].pid

        await bench.stack.restart("nats")
        await wait_for_doctor(bench, MISSING)

        code, _, err = await Cli().run("keys", "init", str(keys), "--if-missing")
        assert code == 0, err
        await bench.stack.restart("nats")
        await wait_for_doctor(bench, {})
        code, out, _ = await Cli(bench).run("doctor")
        assert (code, bench.stack.processes["fabric"].pid) == (0, fabric), out
