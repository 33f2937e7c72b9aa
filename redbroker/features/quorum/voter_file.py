"""The file in which a voter keeps its promises. It is replaced as a whole, and is on disk before the voter replies.

DIR/voter.json    {"cluster_id": …, "voter": 1, "term": 7, "leader": "2:9f3c", "entry": [7, 31, "{…}"]}
                  CRC-32 of the line above, because a damaged term could give a second vote
DIR/voter.lock    flock: one process at a time
"""

import fcntl
import json
import os
import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from redbroker.base.errors import ErrorCode
from redbroker.base.later_fields import extract_unknown_fields
from redbroker.engine.storage import StorageError
from redbroker.features.quorum.rules.voter import Entry, Voter


class Member(NamedTuple):
    """Which voter of which cluster this is."""

    cluster_id: str
    voter: int


FIELDS = frozenset({*Member._fields, "term", "leader", "entry"})


class VoterFile:
    """The file in which a voter keeps its votes and the cluster's state.

    The constructor locks the folder for this process, and raises `StorageError` if that fails.
    """

    def __init__(self, directory: Path) -> None:
        self._path = directory / "voter.json"
        self._extra: Mapping[str, Any] = {}  # fields that a later version has written; `save` keeps them
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._lock = os.open(directory / "voter.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise _storage_error(
                f"Another voter uses the folder {directory}. fix: give each voter its own --data-dir"
            ) from None
        except OSError as error:
            raise _storage_error(
                f"The folder {directory} cannot be used: {error.strerror}. fix: set --data-dir"
            ) from None

    def load(self) -> tuple[Member | None, Voter]:
        """Return the saved membership and voter: None and a new voter if it belongs to no cluster yet.

        Raises `StorageError` if the file is unreadable or damaged.
        """
        try:
            content, _, checksum = self._path.read_bytes().partition(b"\n")
            if checksum != _format_checksum(content):
                raise ValueError("it is damaged")
            fields = json.loads(content)
            member = Member(fields["cluster_id"], fields["voter"])
            self._extra = extract_unknown_fields(fields, FIELDS)
            entry = Entry(*fields["entry"][:3])  # term, version and state; a later version may add items
            return member, Voter(fields["term"], fields["leader"], entry)
        except FileNotFoundError:
            return None, Voter()
        except (OSError, ValueError, KeyError, TypeError) as error:
            reason = error.strerror if isinstance(error, OSError) else error
            raise _storage_error(
                f"The file {self._path} cannot be read: {reason}. The voter has lost its promises and may not vote."
                " fix: delete the file, then run `redbroker cluster remove-voter` and `add-voter`"
            ) from None

    def save(self, member: Member, voter: Voter) -> None:
        """Write the file, and wait until it is on disk. Raises OSError."""
        content = json.dumps(
            {**member._asdict(), "term": voter.term, "leader": voter.leader, "entry": voter.entry, **self._extra}
        ).encode()
        new_path = self._path.with_suffix(".new")
        with new_path.open("wb") as file:
            file.write(content + b"\n" + _format_checksum(content))
            file.flush()
            os.fsync(file.fileno())
        new_path.replace(self._path)
        self._sync_folder()

    def delete(self) -> None:
        """Delete the file, because the voter has left its cluster, and wait until that is on disk."""
        self._path.unlink(missing_ok=True)
        self._extra = {}
        self._sync_folder()

    def _sync_folder(self) -> None:
        """Wait until the folder is on disk. Only then, a renamed or deleted file survives a crash."""
        descriptor = os.open(self._path.parent, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)

    def close(self) -> None:
        """Unlock the folder."""
        os.close(self._lock)


def _format_checksum(content: bytes) -> bytes:
    return b"%08x\n" % zlib.crc32(content)


def _storage_error(message: str) -> StorageError:
    return StorageError(ErrorCode.KAFKA_STORAGE_ERROR, message)
