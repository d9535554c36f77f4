"""`python -m holdfast.services.page`: the web UI for the hosts of a hub, or for those in HOLDFAST_HOSTS.

It is a NATS client like the CLI, and serves no subjects. It listens for HTTP before it has connected to NATS, so that a
browser can show what is missing.
"""

import holdfast.shared.base.lean_structlog  # noqa: F401

# isort: split

import asyncio
import ssl

import structlog

from holdfast.services.page.access import is_loopback
from holdfast.services.page.buttons import ButtonRunner
from holdfast.services.page.hosts import Hosts
from holdfast.services.page.http_server import serve_http
from holdfast.services.page.site import Site
from holdfast.shared.files.limits import read_document
from holdfast.shared.runtime import (
    EXIT_BUS_UNREACHABLE,
    EXIT_OK,
    EXIT_USAGE,
    FatalError,
    NatsBus,
    OnOffSetting,
    Settings,
    cancel_and_wait,
    run_until_stopped,
    wait_for_first,
)
from holdfast.shared.runtime.service import ServiceProcess, launch_process

SERVICE = "page"
_log = structlog.get_logger()


def load_listen_settings(settings: Settings) -> tuple[tuple[str, int], ssl.SSLContext | None, str | None]:
    """Return the listen address, the TLS context and the password. Raises FatalError if the settings are invalid."""
    address = settings.page_address
    if address is None:
        raise FatalError("the web UI is disabled (HOLDFAST_PAGE=off); set HOLDFAST_PAGE to host:port", EXIT_USAGE)
    if settings.page_clients is not None and settings.page_certificate is None:
        raise FatalError(
            "HOLDFAST_PAGE_CLIENTS requires a server certificate; set HOLDFAST_PAGE_CERTIFICATE", EXIT_USAGE
        )
    if not is_loopback(address[0]) and settings.page_password is None and settings.page_clients is None:
        message = (
            f"{settings.page} is reachable from other machines; "
            "set HOLDFAST_PAGE_PASSWORD or HOLDFAST_PAGE_CLIENTS, or listen on 127.0.0.1"
        )
        raise FatalError(message, EXIT_USAGE)
    try:
        password = None if settings.page_password is None else read_document(settings.page_password).strip()
        tls_context = None
        if settings.page_certificate is not None:
            tls_context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=settings.page_clients)
            tls_context.load_cert_chain(settings.page_certificate)
            if settings.page_clients is not None:
                tls_context.verify_mode = ssl.CERT_REQUIRED
    except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
        raise FatalError(f"cannot read the web UI's password or certificate: {error}", EXIT_USAGE) from error
    if password == "":
        raise FatalError(f"{settings.page_password} is empty: write a password into it", EXIT_USAGE)
    return address, tls_context, password


async def main(program: ServiceProcess) -> int:
    """Serve the web UI until the service stops."""
    settings = program.settings
    address, tls_context, password = load_listen_settings(settings)
    if tls_context is None and not is_loopback(address[0]):
        _log.warning("the web UI password is sent unencrypted; set HOLDFAST_PAGE_CERTIFICATE")
    bus = NatsBus(settings, SERVICE, create_streams=False, may_send_urgent=False)
    hosts = Hosts(bus, settings.nats_url, settings.hosts)
    buttons = ButtonRunner() if settings.page_buttons is OnOffSetting.ON else None
    app = Site(hosts, buttons).build_app(scheme="https" if tls_context else "http", password=password)
    try:
        async with serve_http(app, address, tls_context) as url:
            opening = await run_until_stopped(program.stopping.wait(), bus.open())
            if opening.cancelled():
                return EXIT_OK
            opening.result()
            program.health.bus = bus
            _log.info("ready", url=url)
            watching = asyncio.create_task(hosts.run())
            try:
                await wait_for_first(watching, bus.closed.wait(), program.stopping.wait())
                if watching.done():
                    watching.result()
            finally:
                await cancel_and_wait(watching)
            return EXIT_OK if program.stopping.is_set() else EXIT_BUS_UNREACHABLE
    finally:
        await bus.close()


if __name__ == "__main__":
    launch_process(SERVICE, main, check=load_listen_settings)
