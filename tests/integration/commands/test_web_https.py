"""With HOLDFAST_PAGE_CLIENTS, the web UI serves only the clients that have a certificate from that CA."""

import asyncio
import http.client
import json
import ssl

import pytest

from holdfast.services.laboratory.stack.subprocess_stack import WEB_UI_PROCESS
from holdfast.shared.keys.certificates import create_ca, create_server_certificate
from holdfast.shared.runtime import wall_clock
from tests import topologies
from tests.http_client import TIMEOUT_S
from tests.integration.bench import READY_TIMEOUT_S, make_bench
from tests.simulated import on_processes

pytestmark = on_processes("module")


def write_certificate(file, ca):
    issued = create_server_certificate(ca, (), wall_clock(), days=1)  # it is valid for a client too
    file.write_bytes(issued.certificate_pem + issued.key_pem)
    return str(file)


def read_greeting(address, server_ca, certificate):
    context = ssl.create_default_context(cadata=server_ca.certificate_pem.decode())
    if certificate is not None:
        context.load_cert_chain(certificate)
    connection = http.client.HTTPSConnection(address, timeout=TIMEOUT_S, context=context)
    try:
        connection.request("GET", "/events", headers={"Origin": f"https://{address}"})
        with connection.getresponse() as response:
            return json.loads(next(line for line in response if line.startswith(b"data: ")).removeprefix(b"data: "))
    finally:
        connection.close()


async def test_only_a_certificate_from_the_clients_ca_is_accepted(tmp_path):
    server_ca, clients_ca = create_ca(wall_clock()), create_ca(wall_clock())
    (tmp_path / "clients.pem").write_bytes(clients_ca.certificate_pem)
    settings = {
        "HOLDFAST_PAGE": "127.0.0.1:0",
        "HOLDFAST_PAGE_CERTIFICATE": write_certificate(tmp_path / "server.pem", server_ca),
        "HOLDFAST_PAGE_CLIENTS": str(tmp_path / "clients.pem"),
    }
    async with make_bench(topologies.slot(1), tmp_path, service_environments={WEB_UI_PROCESS: settings}) as bench:
        line = await (await bench.stack.spawn(WEB_UI_PROCESS)).wait_ready(READY_TIMEOUT_S)
        scheme, _, address = json.loads(line)["url"].partition("://")
        assert scheme == "https"
        for refused in (None, write_certificate(tmp_path / "foreign.pem", server_ca)):
            with pytest.raises((ssl.SSLError, ConnectionError)):
                await asyncio.to_thread(read_greeting, address, server_ca, refused)
        accepted = write_certificate(tmp_path / "client.pem", clients_ca)
        assert (await asyncio.to_thread(read_greeting, address, server_ca, accepted))["hosts"] == ["lab"]
