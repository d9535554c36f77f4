"""The manual's JavaScript programs work, with the keys of `keys init`."""

import asyncio
import contextlib
import re
from urllib.parse import urlsplit

import pytest

import holdfast
from holdfast.services.laboratory.stack.experiment import wait_until_registered
from holdfast.services.laboratory.stack.subprocess_stack import SubprocessStack
from holdfast.shared.examples import DATA_DIRECTORY
from tests.docs.blocks import ROOT
from tests.integration.secured import make_keys
from tests.node import install_examples, run_in

pytestmark = pytest.mark.system
CARD = "0000:03:00.0"


@contextlib.asynccontextmanager
async def start_host(folder, topology):
    keys = make_keys(folder / "deploy/keys", "lab")
    async with (
        SubprocessStack(topology, keys=keys) as stack,
        holdfast.connect(stack.url, credential=keys / "operator.nk", ca=keys / "ca.pem") as client,
    ):
        await asyncio.to_thread(install_examples, folder, urlsplit(stack.url).port)
        await wait_until_registered(client)
        yield client


async def test_a_program_injects_and_resets_and_another_fetches_each_event_once(tmp_path):
    async with start_host(tmp_path, DATA_DIRECTORY / "lab.toml"):
        before, verdicts, after = [
            await asyncio.to_thread(run_in, tmp_path, "node", f"{name}.mjs") for name in ("fetch", "inject", "fetch")
        ]
    assert re.search(r"(?s)3b:00.0': 'kept'.*03:00.0': 'kept'", verdicts)
    assert "recovery.closed" in after
    numbers = [int(line.split()[0]) for line in (before + after).splitlines()]
    assert numbers == [*range(1, len(numbers) + 1)]


async def test_a_program_is_the_driver_of_a_card(tmp_path):
    async with start_host(tmp_path, ROOT / "deploy/examples/driver/card.toml") as client:
        driver = await asyncio.create_subprocess_exec("node", "driver.mjs", cwd=tmp_path)
        try:
            while (await client.reset(CARD, method="bus")).exit_code:  # it fails until the program has subscribed
                assert driver.returncode is None
                await asyncio.sleep(0.5)
            assert (await client.inject("dpc", CARD, wait=True)).verdicts[CARD] == "kept"
        finally:
            driver.kill()
            await driver.wait()
