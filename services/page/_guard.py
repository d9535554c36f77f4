"""Who may see the page, and who may press its buttons. Pure.

Every page that a browser shows may send requests to this one, and have its own name stand for this machine's address (DNS
rebinding). So a request counts only if it was sent to an address or to `localhost`, and from this page itself. With a password
or a certificate any name will do: a browser gives a password to no other name than the one that it was typed for, and takes a
certificate of no other name.
"""

import base64
import ipaddress
from hmac import compare_digest
from typing import Final
from urllib.parse import urlsplit

from ._web import Asked, Page

TOKEN: Final = "x-holdfast-token"  # noqa: S105 - a header's name
_TEXT: Final = "text/plain; charset=utf-8"
_ITSELF: Final = frozenset({"same-origin", "none"})  # none: somebody typed it
_STRICT: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; frame-src 'self'; "
    "form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
)
HEADERS: Final = {
    "Content-Security-Policy": _STRICT,
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cache-Control": "no-store",
}


def is_here(host: str) -> bool:
    """Tell whether only this machine reaches an address."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def objection(asked: Asked, *, scheme: str, password: str | None) -> Page | None:
    """Return what a browser is told that may not ask this; None if it may."""
    host = asked.headers.get("host", "")
    if password is None and scheme == "http" and not _is_address(host):
        return _refused(f"host name {host!r} refused to prevent DNS rebinding; open the web UI by its IP address")
    if asked.headers.get("origin", f"{scheme}://{host}") != f"{scheme}://{host}":
        return _refused("cross-site request refused")
    if asked.path != "/" and asked.headers.get("sec-fetch-site", "none") not in _ITSELF:
        return _refused("cross-site request refused")
    if asked.method != "GET" and "origin" not in asked.headers:
        return _refused("this request must come from the web UI itself")
    if password is not None and not _knows(asked.headers.get("authorization", ""), password):
        demand = {"WWW-Authenticate": 'Basic realm="Holdfast", charset="UTF-8"'}
        return Page(401, _TEXT, b"The page has a password; the name does not matter.\n", demand)
    return None


def may_press(asked: Asked, token: str) -> bool:
    """Tell whether a browser has the token, which this page alone can read."""
    return compare_digest(asked.headers.get(TOKEN, "").encode(), token.encode())


def _refused(why: str) -> Page:
    return Page(403, _TEXT, f"{why}\n".encode())


def _is_address(host: str) -> bool:
    try:
        name = urlsplit(f"//{host}").hostname or ""
        return name == "localhost" or bool(ipaddress.ip_address(name))
    except ValueError:
        return False


def _knows(authorization: str, password: str) -> bool:
    scheme, _, sent = authorization.partition(" ")
    try:
        given = base64.b64decode(sent).partition(b":")[2]
    except ValueError:
        return False
    return scheme.lower() == "basic" and compare_digest(given, password.encode())
