"""The web UI on a real stack: its HTTP responses and its access control."""

import asyncio
import http.client
import json
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import psutil
import pytest
import pytest_asyncio

from holdfast.services.laboratory.stack.subprocess_stack import WEB_UI_PROCESS
from holdfast.shared.protocol.events import EventType
from tests import topologies
from tests.http_client import TIMEOUT_S
from tests.integration.bench import READY_TIMEOUT_S, Bench, make_bench
from tests.simulated import on_processes

pytestmark = on_processes("module")
XSS_PAYLOAD: Final = "<img src=x onerror=document.title='owned'>"
PORTS: Final = [f"0000:00:{number:02x}.0" for number in range(1, 7)]
TOPOLOGY: Final = (
    "".join(topologies.slot(number) for number in range(1, 6))
    + topologies.port(6, slot={"number": 6})
    + topologies.card(6, XSS_PAYLOAD)
)
LOG: Final = (
    f"[   12.345678] pcieport 0000:00:1c.0: AER: Uncorrected (Fatal) error received: 0000:01:00.0 {XSS_PAYLOAD}\n" * 2
)


class Site:
    """An HTTP client for the web UI."""

    def __init__(self, bench: Bench, url: str) -> None:
        self.bench, self.url = bench, url
        self.address = urlsplit(url).netloc

    async def request(
        self, path: str, method: str = "GET", body: bytes | None = None, headers: Mapping[str, str] | None = None
    ) -> tuple[int, Mapping[str, str], bytes]:
        """Return status, headers and body."""

        def send() -> tuple[int, Mapping[str, str], bytes]:
            connection = http.client.HTTPConnection(self.address, timeout=TIMEOUT_S)
            connection.request(method, path, body, dict(headers or {}))
            response = connection.getresponse()
            return response.status, dict(response.headers), response.read()

        return await asyncio.to_thread(send)

    async def read_first_events(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the first two server-sent events: the greeting and the first snapshot."""
        reader, writer = await asyncio.open_connection(*self.address.split(":"))
        writer.write(f"GET /events HTTP/1.1\r\nHost: {self.address}\r\n\r\n".encode())
        messages: list[dict[str, Any]] = []
        while len(messages) < 2:
            line = await asyncio.wait_for(reader.readline(), READY_TIMEOUT_S)
            if line.startswith(b"data: {"):
                messages.append(json.loads(line[6:]))
        writer.close()
        return messages[0], messages[1]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Site]:
    folder = tmp_path_factory.mktemp("page")
    page_environment = {"HOLDFAST_PAGE": "127.0.0.1:0", "HOLDFAST_PAGE_BUTTONS": "on", "HOLDFAST_HOSTS": "lab,real"}
    async with make_bench(TOPOLOGY, folder, service_environments={WEB_UI_PROCESS: page_environment}) as bench:
        line = await (await bench.stack.spawn(WEB_UI_PROCESS)).wait_ready(READY_TIMEOUT_S)
        yield Site(bench, json.loads(line)["url"])


async def test_content_security_policy_allows_only_own_resources(site: Site) -> None:
    status, headers, body = await site.request("/")
    assert (status, b"<title>Holdfast</title>" in body) == (200, True)
    assert "default-src 'none'" in headers["content-security-policy"]
    assert "unsafe" not in headers["content-security-policy"]
    assert [path for path in ("/page.js", "/page.css", "/icon.svg") if (await site.request(path))[0] != 200] == []


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({}, 200),
        ({"Host": "localhost:1"}, 200),  # through a tunnel
        ({"Host": "holdfast.example"}, 403),  # DNS rebinding
        ({"Origin": "http://holdfast.example"}, 403),
        ({"Sec-Fetch-Site": "cross-site"}, 403),
    ],
)
async def test_cross_origin_requests_are_refused(site: Site, headers: dict[str, str], status: int) -> None:
    assert (await site.request("/page.js", headers=headers))[0] == status


async def test_buttons_require_same_origin_and_token(site: Site) -> None:
    hello, _ = await site.read_first_events()
    press = json.dumps({"host": "lab", "button": "error", "port": PORTS[4], "card": "0000:05:00.0"}).encode()
    origin, token = {"Origin": site.url}, {"X-Holdfast-Token": hello["token"]}
    assert (await site.request("/press", "POST", press, token))[0] == 403
    assert (await site.request("/press", "POST", press, origin))[0] == 403
    assert (await site.request("/press", "POST", press, origin | {"X-Holdfast-Token": "guessed"}))[0] == 403
    status, _, body = await site.request("/press", "POST", press, origin | token)
    assert (status, json.loads(body)["exit_code"]) == (200, 0), body
    await site.bench.wait_event(EventType.DEVICE_KEPT, PORTS[4])


@pytest.mark.parametrize(
    "press",
    [b"", b"[]", b'{"host":"lab"}', b'{"host":"lab","button":"rm","port":"1","card":"1"}',
     b'{"host":"lab","button":"pull","port":"--help","card":"--help"}',
     b'{"host":"else","button":"pull","port":"0000:00:01.0","card":"0000:01:00.0"}',
     b'{"host":"real","button":"pull","port":"0000:00:01.0","card":"0000:01:00.0"}'],  # this host has no simulator
)  # fmt: skip
async def test_invalid_button_press_is_refused_with_a_reason(site: Site, press: bytes) -> None:
    hello, _ = await site.read_first_events()
    status, _, body = await site.request(
        "/press", "POST", press, {"Origin": site.url, "X-Holdfast-Token": hello["token"]}
    )
    assert status in {400, 404}
    assert json.loads(body)["error"]


async def test_malformed_request_is_refused_and_server_continues(site: Site) -> None:
    for sent in (b"GET //[ HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n", b"\0\1\2\r\n\r\n", b"GET / HTTP/1.1\r\n\r\n"):
        reader, writer = await asyncio.open_connection(*site.address.split(":"))
        writer.write(sent)
        assert (await asyncio.wait_for(reader.readline(), READY_TIMEOUT_S)).split()[1].startswith(b"4")
        writer.close()
    assert (await site.request("/"))[0] == 200


async def test_unauthorized_request_is_refused_before_its_body_is_read(site: Site) -> None:
    reader, writer = await asyncio.open_connection(*site.address.split(":"))
    writer.write(f"POST /explain HTTP/1.1\r\nHost: {site.address}\r\nContent-Length: 1000000000\r\n\r\n".encode())
    assert b" 403 " in await asyncio.wait_for(reader.readline(), READY_TIMEOUT_S)
    writer.close()


async def test_log_is_explained_as_by_the_cli(site: Site, tmp_path: Path) -> None:
    form = f'--x\r\nContent-Disposition: form-data; name="log"\r\n\r\n{LOG}\r\n--x--\r\n'.encode()
    form_headers = {"Content-Type": "multipart/form-data; boundary=x", "Origin": site.url}
    status, headers, page = await site.request("/explain", "POST", form, form_headers)
    (tmp_path / "pasted text").write_text(LOG)
    await site.bench.stack.run_command("explain", str(tmp_path / "pasted text"), "--html", str(tmp_path / "page.html"))
    assert status == 200
    assert page.decode() == (tmp_path / "page.html").read_text().replace(f"{tmp_path}/", "")
    assert "sandbox" in headers["content-security-policy"]
    assert XSS_PAYLOAD not in page.decode()
    binary_form = form.replace(LOG.encode(), b"\0\1\2")
    status, _, body = await site.request("/explain", "POST", binary_form, form_headers)
    assert (status, b"pasted text" in body) == (400, True)
    assert (await site.request("/explain", "POST", b"--x\r\n\r\n\r\n--x--\r\n", form_headers))[0] == 400


async def test_explain_is_killed_when_its_browser_leaves(site: Site) -> None:
    page = psutil.Process(site.bench.stack.processes[WEB_UI_PROCESS].pid)
    form = f'--x\r\nContent-Disposition: form-data; name="log"\r\n\r\n{LOG * 20_000}\r\n--x--\r\n'.encode()
    headers = f"Host: {site.address}\r\nOrigin: {site.url}\r\nContent-Type: multipart/form-data; boundary=x"
    _, writer = await asyncio.open_connection(*site.address.split(":"))
    writer.write(f"POST /explain HTTP/1.1\r\n{headers}\r\nContent-Length: {len(form)}\r\n\r\n".encode() + form)

    async def find_worker() -> psutil.Process | None:
        return next((child for child in page.children() if "explain_worker" in child.cmdline()[-1]), None)

    async def has_no_worker() -> bool | None:
        return not page.children() or None

    worker = await site.bench.eventually(find_worker, "the worker starts")
    worker.suspend()  # so that it cannot finish by itself
    writer.close()
    await site.bench.eventually(has_no_worker, "the worker is killed")
