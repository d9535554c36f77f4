"""The web UI and the monitor of `holdfast up` start even if another process has just taken their ports."""

import socket
from urllib.parse import urlsplit

import pytest

from holdfast.services.laboratory.stack import monitor, optional_services, web_ui
from holdfast.services.laboratory.stack.subprocess_stack import SubprocessStack
from holdfast.shared.examples import DATA_DIRECTORY

pytestmark = pytest.mark.system


async def test_a_port_that_is_taken_after_its_test_is_replaced_and_a_restart_keeps_the_new_one(monkeypatch):
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        host, port = other.getsockname()
        other.listen()
        monkeypatch.setattr(optional_services, "claim_free_port", lambda *_: port)
        for module in (monitor, web_ui):
            addresses = optional_services.list_addresses((host, port), any_port=False)
            monkeypatch.setattr(module, "list_addresses", lambda *_, addresses=addresses, **__: addresses)
        stack = SubprocessStack(
            DATA_DIRECTORY / "lab.toml", on_line=lambda *line: monitor.pin_metrics_address(stack, *line)
        )
        async with stack:
            url = (await web_ui.start_web_ui(stack, any_port=False)).removeprefix("web UI at ")
            metrics = await monitor.start_monitor(stack, any_port=False)
            for name, address in (("page", urlsplit(url)), ("monitor", urlsplit(f"//{metrics}"))):
                assert address.port not in {None, 0, port}
                await stack.restart(name)
                socket.create_connection((host, address.port)).close()
