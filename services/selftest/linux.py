"""This Linux host under test. It is read through sysfs, so that the comparison does not rely on the services."""

# ruff: noqa: D102 - the protocol documents the methods

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Final

import msgspec

from holdfast.services.fabric.hardware.interface import ConfigSpan
from holdfast.services.fabric.linux.aer_injector import has_aer_injector
from holdfast.services.fabric.linux.config_space import read_config, write_config
from holdfast.services.fabric.linux.linux_hardware import LinuxHardware, find_startup_obstacle
from holdfast.services.local.janitor import CleanupOnDeathProcess
from holdfast.services.local.stack import local_settings, run_local_stack
from holdfast.shared import client
from holdfast.shared.base.errors import ExitCode, Failure
from holdfast.shared.client import HostClient
from holdfast.shared.health.device_state import DeviceState, judge_device
from holdfast.shared.linux import PciSysfs, SysfsError, read_device_facts, read_text, write_text
from holdfast.shared.pcie import Address, Topology, all_ones, parse_topology
from holdfast.shared.pcie import registers as reg
from holdfast.shared.pcie.errors import Severity
from holdfast.shared.protocol.fabric import Mode, Use
from holdfast.shared.recovery.injection import AER_INJECT_MODULE
from holdfast.shared.runtime import Bus
from holdfast.shared.settings.target import DEFAULT_NATS_URL, LOCAL_MODE_HOST_NAME, BusTarget
from holdfast.shared.terminal.output import print_error, print_line

from . import machine
from . import progress as recorded
from .host import StepFailed, StepSkipped
from .plan import KERNEL_BUS_RESET, Conditions, Step
from .port_trace import TraceRecorder
from .sampling import sample_through_sysfs
from .state import HostState

_LINK_DOWN_S: Final = 0.2
_JANITOR_WAIT_S: Final = 60.0  # for the cleanup after a killed test
_COUNTER_FILES: Final = {
    Severity.CORRECTABLE: "aer_dev_correctable",
    Severity.NONFATAL: "aer_dev_nonfatal",
    Severity.FATAL: "aer_dev_fatal",
}


class LinuxHost:
    """A `TestedHost`. `session` is connected to this host's services; None if they are not running."""

    def __init__(self, session: HostClient | None, timeout_s: float, *, protects_drives: bool = False) -> None:
        """Check that the hardware can be read. Raises Failure.

        `protects_drives`: the test's own services have the override `drive`, so that a test can show its effect.
        """
        if os.geteuid() != 0:
            advice = "run it with sudo, or start the simulator with `holdfast up`"
            raise Failure(ExitCode.DENIED, f"selftest needs root to read this host's config space; {advice}")
        if why := find_startup_obstacle(Mode.OBSERVE):
            raise Failure(ExitCode.DENIED, f"selftest: {why}")
        self._session = session
        self._timeout_s = timeout_s
        self._files = PciSysfs()
        entries = local_settings(os.environ, HOLDFAST_MODE=Mode.PROTECT).override
        self._override = ",".join((*entries, "all=drive") if protects_drives else entries)
        overrides = local_settings(os.environ, HOLDFAST_MODE=Mode.PROTECT, HOLDFAST_OVERRIDE=self._override).overrides
        self._hardware = LinuxHardware(Mode.OBSERVE, lambda: False, overrides=overrides)
        self._record = recorded.ProgressFile(local_settings(os.environ).ledger.parent)
        self._progress: recorded.Progress | None = None
        self._is_firmware_first = False
        self.interrupted: Final = self._record.load()  # the step in which an earlier test has ended

    async def read_state(self, port: Address | None = None) -> HostState:
        files = self._files
        kernel = self._hardware.kernel
        info = await self._hardware.read_host_info()
        addresses = (
            files.list_functions() if port is None else (*self._list_bridges_above(port), *files.list_subtree(port))
        )
        spans = (ConfigSpan(address, 0, reg.CONFIG_SPACE_SIZE) for address in addresses)
        images = dict(zip(addresses, await self._hardware.read(*spans), strict=True))
        flags = {name: getattr(info, name) for name in ("firmware_first", "no_bus_reset", "acpiphp", "locked_down")}
        topology = msgspec.structs.replace(parse_topology(images), owned_ports=(), **flags)
        names = await kernel.read_device_names()
        self._is_firmware_first = info.firmware_first
        device_states = {} if port is None else await asyncio.to_thread(self._judge_endpoints, topology)
        return HostState(
            topology=topology,
            images=images,
            services={item.address: await kernel.bound_services(item.address) for item in topology if item.is_port},
            drivers={address: driver for address in addresses if (driver := files.driver_name(address))},
            names={address: tuple(sorted(name for name in names if address in names[name])) for address in addresses},
            enumerations={address: inode for address in addresses if (inode := files.device_inode(address))},
            bindings={address: self._read_binding(address) for address in addresses},
            device_states=device_states,
            reset_methods={address: self._read_reset_methods(address) for address in addresses},
            error_counts={
                (address, severity): _read_total(files.function_directory(address) / name)
                for address in addresses
                for severity, name in _COUNTER_FILES.items()
            },
        )

    def _judge_endpoints(self, topology: Topology) -> dict[Address, DeviceState]:
        endpoints = (function.address for function in topology if not function.kind.is_bridge)
        return {item: judge_device(read_device_facts(self._files.function_directory(item))) for item in endpoints}

    def _list_bridges_above(self, address: Address) -> Iterator[Address]:
        if (above := self._files.parent_bridge(address)) is not None:
            yield from (above, *self._list_bridges_above(above))

    def _read_reset_methods(self, address: Address) -> str:
        return read_text(self._files.function_directory(address) / "reset_method") or ""

    def _read_binding(self, address: Address) -> int:
        try:
            return (self._files.function_directory(address) / "driver").lstat().st_ino  # sysfs reuses no inode
        except FileNotFoundError:
            return 0

    async def read_conditions(self, state: HostState) -> Conditions:
        if has_aer_injector(self._files.root) and not recorded.is_injector_module_loaded():
            no_injector = f"{AER_INJECT_MODULE} is built into this kernel, and would hide real errors until a reboot"
        else:
            no_injector = recorded.run_modprobe("--dry-run") and f"this kernel has no module {AER_INJECT_MODULE}"
        running = None if self._session is None else await self._session.host_topology(support=True)
        support = running.support if running is not None and running.mode is Mode.PROTECT else None  # has its overrides
        return Conditions(
            support=support or await self._hardware.kernel.get_mode_support(state.topology),
            running_mode=None if running is None else running.mode,
            injector_obstacle=no_injector,
            kernel_parameter=(await self._hardware.read_host_info()).blocking_parameter,
            kernel_has_edr=machine.has_edr(),
            osc_granted=machine.read_osc_grants(port.address for port in state.topology if port.is_port),
        )

    async def find_uses(self, functions: tuple[Address, ...]) -> tuple[Use, ...]:
        return await self._hardware.kernel.find_device_uses(functions)

    @contextlib.asynccontextmanager
    async def exclusive_test(self) -> AsyncIterator[None]:
        """Exclude other tests, and have this one cleaned up if it is killed. First clean up after an earlier one."""
        with self._record.lock(0.0 if self.interrupted is None else _JANITOR_WAIT_S):
            if (earlier := self._record.load()) is not None and (why := recorded.undo_injections(earlier)):
                raise Failure(ExitCode.FAILED, why)
            if self.interrupted is not None and self._session is None:
                async with run_local_stack(local_settings(os.environ), wait_s=_JANITOR_WAIT_S, janitor=True) as stack:
                    await stack.wait_for_cleanup(self._timeout_s)
            janitor = CleanupOnDeathProcess(str(__package__))
            yield  # after an exception the janitor finishes the step's cleanup, and the record stays
            self._record.store(None)
            janitor.exit_without_cleanup()

    @contextlib.asynccontextmanager
    async def open_services(self, port: Address, mode: Mode) -> AsyncIterator[HostClient]:
        if self._session is not None:
            yield self._session
            return
        owned = str(port) if mode is Mode.PROTECT else ""
        settings = local_settings(
            os.environ,
            HOLDFAST_MODE=mode,
            HOLDFAST_OWN=owned,
            HOLDFAST_INJECT=str(port),
            HOLDFAST_OVERRIDE=self._override,
        )
        async with run_local_stack(settings, janitor=True) as stack:

            async def connect(_settings: object) -> Bus:
                return stack.connect()

            target = BusTarget(DEFAULT_NATS_URL, LOCAL_MODE_HOST_NAME, self._timeout_s)
            async with client.open_client(target, connect, on_warning=print_error) as session:
                yield session

    def record_step(self, port: Address, step: Step) -> None:
        is_containment = step in {Step.DPC, Step.LINUX_ALONE}
        self._store(
            recorded.Progress(
                port=str(port),
                step=step,
                boot_id=recorded.read_boot_id(),
                may_stay_contained=is_containment and self._is_firmware_first,
            )
        )

    def _store(self, progress: recorded.Progress) -> None:
        self._record.store(progress)
        self._progress = progress

    def sample_port(self, recorder: TraceRecorder) -> contextlib.AbstractAsyncContextManager[None]:
        return sample_through_sysfs(self._files.function_directory(recorder.port.address) / "config", recorder)

    async def drop_link(self, port: Address) -> None:
        """Set Link Disable for a moment. If this process dies meanwhile, the end of the hold clears it."""
        function = (await self.read_state(port)).topology.get(port)
        config = self._files.function_directory(port) / "config"
        control_at, status_at = map(function.register_offset, (reg.LINK_CONTROL, reg.LINK_STATUS))
        control = read_config(config, control_at, reg.LINK_CONTROL.width)
        disabled = int.from_bytes(control, "little") | reg.LinkControl.LINK_DISABLE
        write_config(config, control_at, disabled.to_bytes(len(control), "little"))
        try:
            await asyncio.sleep(_LINK_DOWN_S)
            status = int.from_bytes(read_config(config, status_at, reg.LINK_STATUS.width), "little")
        finally:
            # The kernel may have changed other bits meanwhile.
            enabled = int.from_bytes(read_config(config, control_at, len(control)), "little")
            enabled = disabled if enabled == all_ones(len(control)) else enabled
            write_config(config, control_at, (enabled & ~reg.LinkControl.LINK_DISABLE).to_bytes(len(control), "little"))
        if function.link_active_reporting and status & reg.LinkStatus.LINK_ACTIVE:
            raise StepSkipped(f"the link of {port} stays up when it is disabled")

    async def reset_bus_by_kernel(self, function: Address) -> None:
        """Select the bus reset for a moment: the kernel prefers a Function Level Reset, which leaves the link up."""
        assert self._progress is not None
        directory = self._files.function_directory(function)
        methods = self._read_reset_methods(function)
        if KERNEL_BUS_RESET not in methods.split():
            raise StepSkipped(f"{function} no longer has a bus reset in its reset_method")
        self._store(msgspec.structs.replace(self._progress, reset_methods={str(function): methods}))
        try:
            for name, text in (("reset_method", KERNEL_BUS_RESET), ("reset", "1")):
                if not await asyncio.to_thread(write_text, directory / name, text):
                    raise StepFailed(f"{function} was removed")
        except SysfsError as error:
            raise StepFailed(f"the kernel's reset has failed: {error}") from error
        finally:
            recorded.restore_reset_methods(self._progress)  # `undo_injections` repeats this, and reports a failure

    @contextlib.asynccontextmanager
    async def provide_error_injector(self) -> AsyncIterator[None]:
        assert self._progress is not None
        self._store(msgspec.structs.replace(self._progress, injector_was_loaded=recorded.is_injector_module_loaded()))
        if why := await asyncio.to_thread(recorded.run_modprobe):
            raise StepSkipped(f"cannot load {AER_INJECT_MODULE}: {why}")
        yield

    async def request_card_move(self, port: Address, *, insert: bool, is_quick: bool = False) -> None:
        slot = (await self.read_state(port)).topology.get(port).slot_number
        action = "Reseat the card in" if insert else "Pull the card from"
        again = " Push it back in after about a second." if is_quick else ""
        print_line(f"{action} slot {slot} ({port}) now, within {self._timeout_s:g} s.{again}", stderr=True)

    async def undo_injections(self) -> None:
        if self._progress is not None and (why := await asyncio.to_thread(recorded.undo_injections, self._progress)):
            raise StepFailed(why)


def _read_total(counter_file: Path) -> int:
    """Return the last number of an AER counter file, which is its total; 0 if the function has no such file."""
    return int((read_text(counter_file) or "0").split()[-1])
