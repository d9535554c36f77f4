"""Undo what terminals, pagers, browsers and editors do to pasted text. Used for kernel logs and lspci dumps. No I/O."""

import codecs
import html
import re
from typing import Final

# An escape character, also as `cat -v`, less, rsyslog and string literals spell it.
_SPELLED_ESCAPE: Final = r"(?:\^\[|ESC|\u241b|#033|\\033|\\e|\\x1[bB]|\\u001[bB])"
_DECORATION_REGEX: Final = re.compile(
    r"\x1b\[[\d;:?]*[A-Za-z]|\x1b\][^\a\x1b]{0,2000}(?:\a|\x1b\\)|\x1b\(B"  # colours, cursor movements, titles, links
    rf"|{_SPELLED_ESCAPE}\[[\d;]*[mK]|\ufffd?\[\d\d?(?:;\d{{1,3}}){{0,4}}m(?:\[K)?(?![a-z]*\])"  # the escape was lost
    r"|[^\x08]\x08"  # overstrike
    r"|</?(?:a|b|br|code|div|em|font|i|li|p|pre|span|strong|td|tr|u)(?:\s[^<>]*|/)?>"
    r"|^(?:--More--(?:\(\d+%\))?|\(END\)|lines \d+-\d+(?:/\d+)?(?: \d+%| \(END\))?(?=\s*$))"  # a pager's prompt
    r"|\^M$"
)
_COLOUR_END_REGEX: Final = re.compile(r"\[[\d;]*[mK]")
_TAG_START_REGEX: Final = re.compile(r"<[a-z/]")
_SPACES: Final = "\xa0\u1680\u2000\u2001\u2002\u2003\u2004\u2005\u2006\u2007\u2008\u2009\u200a\u202f\u205f\u3000"
_ASCII_BY_CODE_POINT: Final = str.maketrans(
    dict.fromkeys(_SPACES, " ")
    | dict.fromkeys("\xad\u200b\u200c\u200d\u200e\u200f\u2060\ufeff", "")
    | dict.fromkeys("\u2010\u2011\u2012\u2013\u2212", "-")
    | dict.fromkeys("\u2018\u2019", "'")
)
_MISDECODED_NO_BREAK_SPACE: Final = "\xc2\xa0"  # UTF-8, read as Latin-1
_MULTIPLICATION_SIGN_REGEX: Final = re.compile("(?<=\\b0)\xd7(?=[0-9a-f])")  # blog software turns 0x10 into a product
_ENTITY_REGEX: Final = re.compile(r"&#?\w{1,8};")

_MIN_SCREEN_COLUMNS: Final = 40
_CUT_MARKS: Final = (">", "\u2026")  # of `less -S`, which journalctl runs, and of systemctl
_BRACKETED_END_REGEX: Final = re.compile(r"<(?:[^<>\d][^<>]*|\w*)>$|(?:\s[-=]|--|==|>)>$")  # <TASK>, an arrow, <<all>>
# The rules between the sections of nvidia-bug-report.log, and of SUSE's supportconfig.
_SECTION_RULE_REGEX: Final = re.compile(r"_{20,}|#==\[ .* \]=+#")


def clean_line(raw: str) -> str:
    """Return a line as its program printed it: without colours, markup or typographic characters, and its line end."""
    text = raw.rstrip("\r\n")
    if _may_be_decorated(text):
        text = _DECORATION_REGEX.sub("", text)
    if "&" in text and not text.startswith("{"):  # a quotation mark would break a JSON record
        text = _ENTITY_REGEX.sub(lambda entity: html.unescape(entity[0]), text)
    if not text.isascii():
        text = text.replace(_MISDECODED_NO_BREAK_SPACE, " ").translate(_ASCII_BY_CODE_POINT)
        text = _MULTIPLICATION_SIGN_REGEX.sub("x", text)
    return text


def clean_lines(text: str) -> list[str]:
    """Split a text at its line feeds, and clean each line. Most texts need no cleaning, which is checked only once."""
    lines = text.removesuffix("\n").split("\n")
    is_clean = text.isascii() and "&" not in text and "\r" not in text and not _may_be_decorated(text)
    return lines if is_clean else list(map(clean_line, lines))


def _may_be_decorated(text: str) -> bool:
    """Return False if `_DECORATION_REGEX` cannot match. This is much faster than that pattern."""
    if "\x1b" in text or "\x08" in text or "^" in text or "--More--" in text or "(END)" in text or "lines " in text:
        return True
    return ("<" in text and _TAG_START_REGEX.search(text) is not None) or _COLOUR_END_REGEX.search(text) is not None


def is_cut_by_pager(line: str) -> bool:
    """Return whether a clean line ends with the mark that a pager puts at the edge of the screen."""
    line = line.rstrip()
    return (
        line.endswith(_CUT_MARKS)
        and len(line.expandtabs()) >= _MIN_SCREEN_COLUMNS
        and _BRACKETED_END_REGEX.search(line[-200:]) is None
    )


def is_section_rule(line: str) -> bool:
    """Return whether a clean line separates two sections of a support bundle."""
    return line.startswith(("__", "#==")) and _SECTION_RULE_REGEX.fullmatch(line.rstrip()) is not None


def detect_encoding(start: bytes) -> str:
    """Detect a text's encoding from its first bytes. PowerShell writes UTF-16, with or without a BOM.

    `json.detect_encoding` reads only four bytes, and so takes the noise of a serial console or a crash for UTF-16.
    """
    for encoding, high in (("utf-16-le", start[1::2]), ("utf-16-be", start[0::2])):
        if len(high) > 1 and high.count(0) > len(high) // 2 and high.count(0) > start.count(0) // 2:
            return encoding
    return "utf-8"


def _decode_as_windows_1252(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeDecodeError)
    return error.object[error.start : error.end].decode("cp1252", errors="replace"), error.end


# For `errors=`: an editor that saves in a legacy encoding writes a no-break space as one byte.
LEGACY_BYTES: Final = "holdfast-windows-1252"
codecs.register_error(LEGACY_BYTES, _decode_as_windows_1252)
