"""Notices changed files, so that new certificates and passwords are used without a restart."""

from pathlib import Path


class FileChanges:
    """Detects changes of files. Create it before you read the files. None among them is ignored."""

    def __init__(self, *files: Path | None) -> None:
        self._files = files
        self._versions = [_read_version(file) for file in files]

    def detect_change(self) -> bool:
        """Return True if a file was written, replaced or removed since the last call."""
        previous_versions = self._versions
        self._versions = [_read_version(file) for file in self._files]
        return previous_versions != self._versions


def _read_version(file: Path | None) -> tuple[int, int, int] | None:
    """Return the modification time, size and inode of a file, or None if it cannot be found."""
    if file is None:
        return None
    try:
        stat = file.stat()
    except OSError, ValueError:  # ValueError: its name has a NUL
        return None
    return stat.st_mtime_ns, stat.st_size, stat.st_ino
