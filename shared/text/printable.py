"""Make untrusted text safe for a terminal.

A log, a label or a file name may contain escape codes that clear the screen or write to the clipboard.
"""

from typing import Final

MAX_NAME_CHARS: Final = 200
_CONTROL_CODE_POINTS: Final = (*range(0x20), *range(0x7F, 0xA0))
_BIDI_CODE_POINTS: Final = (*range(0x202A, 0x202F), *range(0x2066, 0x206A))  # they reorder the displayed text
# Python represents each byte of a file name that is not UTF-8 by a surrogate, which no encoding accepts.
_ESCAPE_BY_SURROGATE: Final = {0xDC00 + byte: f"\\x{byte:02x}" for byte in range(0x80, 0x100)}
_ESCAPE_BY_CODE_POINT: Final = (
    {code: f"\\x{code:02x}" for code in _CONTROL_CODE_POINTS if chr(code) not in "\t\n"}
    | {code: f"\\u{code:04x}" for code in _BIDI_CODE_POINTS}
    | _ESCAPE_BY_SURROGATE
)
_ESCAPE_BY_LINE_BREAK: Final = str.maketrans({"\n": "\\n", "\u2028": "\\u2028", "\u2029": "\\u2029"})


def escape_unprintable(text: str) -> str:
    """Return the text with its control codes escaped, so that a terminal shows them instead of obeying them."""
    return text.translate(_ESCAPE_BY_CODE_POINT)


def escape_line(text: str) -> str:
    """Like `escape_unprintable`, but escape line breaks too, so that the text cannot forge a line."""
    return escape_unprintable(text).translate(_ESCAPE_BY_LINE_BREAK)


def require_one_line(field: str, text: str) -> None:
    """Raise ValueError unless a name that others will see is short, and stays on its line."""
    if len(text) > MAX_NAME_CHARS:
        raise ValueError(f"`{field}` has {len(text):,} characters; the limit is {MAX_NAME_CHARS}")
    if not _ESCAPE_BY_LINE_BREAK.keys().isdisjoint(map(ord, text)):
        raise ValueError(f"`{field}` has a line break; write it on one line")


def escape_undecodable(name: str) -> str:
    """Return a file name with the bytes that are not UTF-8 escaped, so that it can be written as JSON or HTML."""
    return name.translate(_ESCAPE_BY_SURROGATE)
