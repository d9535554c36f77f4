"""The record of the running step on a real host, and the cleanup of what no lease covers.

The fabric restores everything that a hold or a reset has changed, whichever process dies. An injection has no lease,
and can leave two things: the module aer_inject, which hides the real errors of a root port for as long as it is loaded,
and a containment that the firmware never passes to the kernel. The record names both before they can exist. It
also has the reset methods of a function while they are restricted to the bus reset.
"""

import contextlib
import fcntl
import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from holdfast.services.fabric.linux.config_space import read_config, write_config
from holdfast.shared.base.errors import ExitCode, Failure, UsageError
from holdfast.shared.files.atomic_file import replace_file, sync_directory
from holdfast.shared.files.file_format import FILE_FORMAT, NewerFormatError, read_stored
from holdfast.shared.linux import PciSysfs, SysfsError, read_text, write_text
from holdfast.shared.pcie import Address, parse_function, read_from_image
from holdfast.shared.pcie import registers as reg
from holdfast.shared.pcie.errors import dpc_reason
from holdfast.shared.recovery.injection import AER_INJECT_MODULE

from .plan import Step

_RECORD_NAME: Final = "selftest.json"
_BOOT_ID_FILE: Final = Path("/proc/sys/kernel/random/boot_id")
_MODULE_DIRECTORY: Final = Path("/sys/module") / AER_INJECT_MODULE
_LOCK_POLL_S: Final = 0.2
_LINK_TRAINING_S: Final = 2.0


class Progress(msgspec.Struct, frozen=True, kw_only=True):
    """The step that has begun.

    `is_cleaned_up`: the command was killed, and its janitor has finished in the same boot.
    """

    format: int = FILE_FORMAT
    port: str
    step: Step
    boot_id: str
    injector_was_loaded: bool | None = None  # None: this step has not touched the module
    may_stay_contained: bool = False
    reset_methods: dict[str, str] = msgspec.field(default_factory=dict)  # by function, before the step
    is_cleaned_up: bool = False

    @property
    def has_host_restarted(self) -> bool:
        """Whether the host went down during the step."""
        return not self.is_cleaned_up and self.boot_id != read_boot_id()


class ProgressFile:
    """The record, in the directory of the ledger."""

    def __init__(self, directory: Path) -> None:
        self._file = directory / _RECORD_NAME

    @contextlib.contextmanager
    def lock(self, wait_s: float) -> Iterator[None]:
        """Exclude other tests and their janitors. Raises Failure."""
        try:
            self._file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            lock = self._file.with_suffix(".lock").open("w")
        except OSError as error:
            raise UsageError(f"cannot record the steps in {self._file.parent}: {error.strerror}") from error
        with lock:
            deadline = time.monotonic() + wait_s
            while True:
                try:
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                except BlockingIOError as error:
                    if time.monotonic() >= deadline:
                        raise Failure(ExitCode.HELD, "another `holdfast selftest` is running on this host") from error
                time.sleep(_LOCK_POLL_S)
            yield

    def load(self) -> Progress | None:
        """Return the record; None if no step was left unfinished. Raises Failure."""
        try:
            return msgspec.json.decode(read_stored(self._file), type=Progress)
        except FileNotFoundError:
            return None
        except NewerFormatError as error:
            raise UsageError(f"{error}, and run its `holdfast selftest` to clean up. Nothing was changed") from error
        except (OSError, msgspec.DecodeError) as error:
            raise UsageError(f"cannot read {self._file}: {error}; remove it to continue") from error

    def store(self, progress: Progress | None) -> None:
        """Replace or remove the record, so that it survives a power failure. Raises Failure."""
        try:
            if progress is None:
                self._file.unlink(missing_ok=True)
            else:
                replace_file(self._file, msgspec.json.encode(progress), mode=0o600, sync=True)
            sync_directory(self._file.parent)
        except OSError as error:
            raise UsageError(f"cannot record the step in {self._file}: {error.strerror}") from error


def read_boot_id() -> str:
    """Return the ID of this boot."""
    return read_text(_BOOT_ID_FILE) or ""


def is_injector_module_loaded() -> bool:
    """Return whether aer_inject is loaded as a module. One that is built in has no `initstate`."""
    return (_MODULE_DIRECTORY / "initstate").exists()


def run_modprobe(*options: str) -> str:
    """Run modprobe on aer_inject. Return its error message; an empty string if it has succeeded."""
    search_path = f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"
    try:
        completed = subprocess.run(  # noqa: S603 - fixed arguments
            ("modprobe", *options, AER_INJECT_MODULE),  # noqa: S607 - distributions differ in its directory
            env={**os.environ, "PATH": search_path},
            capture_output=True,
            text=True,
            check=False,
        )
    except OSError as error:
        return f"modprobe: {error.strerror}"
    return "" if completed.returncode == 0 else completed.stderr.strip() or "modprobe has failed"


def undo_injections(progress: Progress) -> str:
    """Unload aer_inject, release the step's containment, and restore reset methods. Return what could not be undone."""
    if progress.boot_id != read_boot_id():
        return ""
    if why := restore_reset_methods(progress):
        return why
    if progress.may_stay_contained:
        _release_software_containment(Address.parse(progress.port))
    if progress.injector_was_loaded is None:
        return ""
    if is_injector_module_loaded() and (why := run_modprobe("--remove")):
        return f"{AER_INJECT_MODULE} is still loaded and hides real errors ({why}); run `rmmod {AER_INJECT_MODULE}`"
    if progress.injector_was_loaded:
        run_modprobe()
    return ""


def restore_reset_methods(progress: Progress) -> str:
    """Give each function the reset methods that it had. Return what could not be restored."""
    for function, methods in progress.reset_methods.items():
        file = PciSysfs().function_directory(Address.parse(function)) / "reset_method"
        try:
            if read_text(file) != methods:
                write_text(file, methods)
        except SysfsError as error:
            return f"the reset methods of {function} are not restored ({error}); write `default` to that file"
    return ""


def _release_software_containment(port: Address) -> None:
    config = PciSysfs().function_directory(port) / "config"
    image = read_config(config, 0, reg.CONFIG_SPACE_SIZE)
    if (function := parse_function(port, image, None)) is None:
        return
    status = read_from_image(image, function.capabilities, reg.DPC_STATUS) or 0
    is_ours = status & reg.DpcStatus.TRIGGER and dpc_reason(status) is reg.DpcReason.SOFTWARE
    if is_ours and not status & reg.DpcStatus.RP_BUSY:
        release = (reg.DpcStatus.TRIGGER | reg.DpcStatus.INTERRUPT).to_bytes(reg.DPC_STATUS.width, "little")
        write_config(config, function.register_offset(reg.DPC_STATUS), release)
        if not function.hotplug_capable:  # pciehp does this for a slot
            _enumerate_again(port)


def _enumerate_again(port: Address) -> None:
    """Have the kernel enumerate the devices below a port again, because the containment has reset them unnoticed."""
    files = PciSysfs()
    time.sleep(_LINK_TRAINING_S)
    for address in files.list_subtree(port):
        if files.parent_bridge(address) == port:
            write_text(files.function_directory(address) / "remove", "1")
    write_text(files.function_directory(port) / "rescan", "1")
