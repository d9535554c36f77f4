"""Start the web UI for `holdfast up`, and choose its address, its buttons and its password."""

import os
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import msgspec

from holdfast.shared.keys.store import PASSWORD_FILE_NAME
from holdfast.shared.processes.process import ProcessError
from holdfast.shared.runtime import OnOffSetting, Settings
from holdfast.shared.terminal.output import print_status

from .optional_services import list_addresses, start_on_first_free
from .subprocess_stack import WEB_UI_PROCESS, SubprocessStack

_ADDRESS_VARIABLE: Final = "HOLDFAST_PAGE"
_PASSWORD_VARIABLE: Final = "HOLDFAST_PAGE_PASSWORD"  # noqa: S105 - a variable name
_DISABLED_VALUE: Final = "off"


class _ReadyLine(msgspec.Struct):
    url: str


def web_ui_environment(*, simulated: bool, keys: Path | None) -> dict[str, str]:
    """Return the web UI's environment variables. If NATS has keys, the web UI requires the password."""
    defaults: dict[str, str] = {}
    if simulated:
        defaults["HOLDFAST_PAGE_BUTTONS"] = OnOffSetting.ON
    if keys is not None:
        defaults[_PASSWORD_VARIABLE] = str(keys.absolute() / PASSWORD_FILE_NAME)
    return {name: os.environ.get(name, value) for name, value in defaults.items()}


async def start_web_ui(stack: SubprocessStack, *, any_port: bool) -> str:
    """Start the web UI and return a message with its URL. Return "" if it is off or fails, which is not fatal.

    With `any_port` it listens on a free port; otherwise on its default port, unless that is in use.
    """
    chosen = os.environ.get(_ADDRESS_VARIABLE)
    if chosen == _DISABLED_VALUE:
        return ""
    addresses = [chosen] if chosen else list_addresses(Settings().page_address or ("", 0), any_port=any_port)
    try:
        line = await start_on_first_free(stack, WEB_UI_PROCESS, _ADDRESS_VARIABLE, addresses)
    except ProcessError as error:
        print_status(f"the web UI did not start: {str(error).splitlines()[0]}")  # its log has the cause
        return ""
    url = msgspec.json.decode(line, type=_ReadyLine).url
    environment = stack.service_environments[WEB_UI_PROCESS]
    environment[_ADDRESS_VARIABLE] = urlsplit(url).netloc  # a restart keeps the port
    password = environment.get(_PASSWORD_VARIABLE)
    return f"web UI at {url} (password in {password})" if password else f"web UI at {url}"
