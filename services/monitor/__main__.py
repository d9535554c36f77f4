"""`python -m holdfast.services.monitor`: the monitor of the host in HOLDFAST_HOSTS.

It is a NATS client like the web UI, and serves no subjects, so no other service depends on it.
"""

import holdfast.shared.base.lean_structlog  # noqa: F401

# isort: split

import asyncio

import structlog

from holdfast.services.monitor.exporter import SERVICE, Exporter
from holdfast.services.monitor.reporter import HostReporter
from holdfast.shared.client import Session
from holdfast.shared.keys.link import fingerprint
from holdfast.shared.runtime import (
    EXIT_BUS_UNREACHABLE,
    EXIT_OK,
    EXIT_USAGE,
    FatalError,
    NatsBus,
    Settings,
    cancel_and_wait,
    run_until_stopped,
    wait_for_first,
)
from holdfast.shared.runtime.service import ServiceProcess, launch_process
from holdfast.shared.settings.target import BusTarget

_log = structlog.get_logger()


def read_installation(settings: Settings) -> str:
    """Return the fingerprint of the host's CA; empty without one. Raises FatalError."""
    try:
        return "" if settings.nats_ca is None else fingerprint(settings.nats_ca.read_bytes())
    except OSError as error:
        raise FatalError(f"cannot read HOLDFAST_NATS_CA={settings.nats_ca}: {error.strerror}", EXIT_USAGE) from error


def check_settings(settings: Settings) -> None:
    """Raise FatalError unless the settings name one host and a readable CA."""
    if len(settings.hosts) != 1:
        raise FatalError("a monitor serves one host; list only that one in HOLDFAST_HOSTS", EXIT_USAGE)
    read_installation(settings)


async def main(program: ServiceProcess) -> int:
    """Report until the service stops."""
    settings = program.settings
    bus = NatsBus(settings, SERVICE, create_streams=False, may_send_urgent=False)
    reporter = HostReporter(Session(bus, BusTarget(settings.nats_url, settings.hosts[0])), read_installation(settings))
    exporter = Exporter(
        settings,
        program.metrics,
        lambda: reporter.latest,
        lambda: reporter.unstable_cards,
        lambda: reporter.hub_link,
        read_failed_switches=lambda: reporter.failed_switches,
    )
    program.merged_metrics = exporter.render
    try:
        opening = await run_until_stopped(program.stopping.wait(), bus.open())
        if opening.cancelled():
            return EXIT_OK
        opening.result()
        program.health.bus = bus
        _log.info("ready")
        reporting = asyncio.create_task(reporter.run())
        try:
            await wait_for_first(reporting, bus.closed.wait(), program.stopping.wait())
            if reporting.done():
                reporting.result()
        finally:
            await cancel_and_wait(reporting)
        return EXIT_OK if program.stopping.is_set() else EXIT_BUS_UNREACHABLE
    finally:
        await bus.close()


if __name__ == "__main__":
    launch_process(SERVICE, main, check=check_settings)
