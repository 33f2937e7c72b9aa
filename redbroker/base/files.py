"""Notices changed files, so that new certificates and passwords are used without a restart."""

from __future__ import annotations

from pathlib import Path


class FileChanges:
    """Compares files with their state at the last call. Create it before you read the files. None is no file."""

    def __init__(self, *files: Path | None) -> None:
        self._files = files
        self._versions = [_version(file) for file in files]

    def found(self) -> bool:
        """Return True if a file was written, replaced or removed since the last call."""
        before = self._versions
        self._versions = [_version(file) for file in self._files]
        return before != self._versions


def _version(file: Path | None) -> tuple[int, int, int] | None:
    try:
        stat = file.stat() if file else None
    except (OSError, ValueError):  # ValueError: its name has a NUL
        return None
    return stat and (stat.st_mtime_ns, stat.st_size, stat.st_ino)
