"""Linux's PCI interfaces for user space: sysfs, procfs, uevents, and kernel calls that may block.

Used by the services that run on a real host, and by the commands that read sysfs themselves. Nothing here makes
decisions. The root of all paths is a parameter, so that a test can supply its own tree.
"""

from typing import TYPE_CHECKING

from holdfast.shared.base.lazy import make_lazy_getattr

from ._cards import is_booting, read_card_functions, read_inode, read_uptime
from ._controllers import find_controller
from ._device_facts import HEADER_BYTES, has_cleared_bars, has_interrupts, read_device_facts, shows_response
from ._inventory import InventoryFile
from ._sysfs import (
    GONE_ERRNOS,
    HostUnreadableError,
    PciSysfs,
    SysfsError,
    configure_trace_buffer,
    find_tracefs,
    has_hotplug_service,
    is_runtime_suspended,
    link_target_name,
    list_directory,
    list_port_services,
    parse_address_or_none,
    raise_if_local_error,
    read_text,
    resolve_links,
    write_text,
)

if TYPE_CHECKING:
    from ._calls import BlockingCallRunner, CallTimeoutError, retry_while_unreadable
    from ._device_users import describe_vfio_users, describe_vfio_users_by_slot, find_open_nodes, vfio_nodes
    from ._removals import RemovalBlocker, RemovalInspector
    from ._subprocess import run_in_subprocess, run_with_confirmation, write_in_subprocess
    from ._uevents import (
        ACTION_EVENTS_LOST,
        Uevent,
        open_uevent_socket,
        parse_uevent_datagram,
        read_pending_uevents,
        receive_uevents,
    )
    from ._vfio_access import read_vfio_access, restore_vfio_access
else:  # `holdfast check` needs only the sysfs readers, and must start without importing asyncio
    __getattr__ = make_lazy_getattr(
        __name__,
        {
            "._calls": ("BlockingCallRunner", "CallTimeoutError", "retry_while_unreadable"),
            "._vfio_access": ("read_vfio_access", "restore_vfio_access"),
            "._device_users": ("describe_vfio_users", "describe_vfio_users_by_slot", "find_open_nodes", "vfio_nodes"),
            "._removals": ("RemovalBlocker", "RemovalInspector"),
            "._subprocess": ("run_in_subprocess", "run_with_confirmation", "write_in_subprocess"),
            "._uevents": (
                "ACTION_EVENTS_LOST",
                "Uevent",
                "open_uevent_socket",
                "parse_uevent_datagram",
                "read_pending_uevents",
                "receive_uevents",
            ),
        },
    )
