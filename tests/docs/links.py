"""Resolve a link to a page of the manual."""

import re
from pathlib import Path


def is_broken_link(page: Path, heading: str) -> bool:
    """Return whether a page or its heading is missing. GitHub derives the anchor from the heading's words."""
    if not page.exists():
        return True
    headings = re.findall(r"^#+ (.*)$", page.read_text(), re.MULTILINE) if heading else ()
    return heading not in {"", *(re.sub(r"[^\w -]", "", item.lower()).replace(" ", "-") for item in headings)}
