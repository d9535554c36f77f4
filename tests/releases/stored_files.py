"""Compare stored files, to show that a program has left them unchanged or has lost nothing of them."""

from pathlib import Path


def read_files(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def contains(new, old):
    """Return whether a document still has every field of an old one. The old release ignores further fields."""
    return all(contains(new[name], value) for name, value in old.items()) if isinstance(old, dict) else new == old
