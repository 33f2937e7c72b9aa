"""The names of objects in the bucket. A name is all that Redis keeps of an object, and what a recovery needs.

    <first offset>-<last offset>-<largest timestamp>-<leader epoch>-<written>-<token>

The offsets have 16 digits, so the names of a partition are sorted by offset. If no record has a timestamp, the time of
the copy follows as `<time>c`, so that the object expires. `written` is the counter of the partition
at the end of the object. Each attempt to write an object has another `token`.

    <cluster id>/log/<topic id>/<partition>/<name>
    <cluster id>/meta/<time in ms>                     topics, configs and offsets (snapshots.py)
    owners/<cluster id>                                who may write (owner.py)
"""

from __future__ import annotations

import re
import secrets
from typing import NamedTuple
from uuid import UUID

OWNERS = "owners/"
"""One object for each cluster that uses the bucket."""
NAME = re.compile(r"(\d{16})-(\d{16})-(\d{1,19})(c?)-(\d{1,10})-(\d{1,19})-([0-9a-f]{8})")


class LogObject(NamedTuple):
    """One object with records of a partition.

    `max_timestamp` is in milliseconds. Unless the object is `timed`, its records have no timestamps, and this is the
    time of the copy.
    """

    first_offset: int
    last_offset: int
    max_timestamp: int
    leader_epoch: int
    written: int
    token: str
    timed: bool = True

    @classmethod
    def read(cls, name: str) -> LogObject | None:
        """The object of this name; None if it is no such name."""
        found = NAME.fullmatch(name)
        if found is None:
            return None
        first, last, time, copied, epoch, written, token = found.groups()
        return cls(int(first), int(last), int(time), int(epoch), int(written), token, not copied)

    def __str__(self) -> str:
        return (
            f"{self.first_offset:016d}-{self.last_offset:016d}-{self.max_timestamp}{'' if self.timed else 'c'}"
            f"-{self.leader_epoch}"
            f"-{self.written}-{self.token}"
        )


def new_token() -> str:
    """A token for one attempt to write an object."""
    return secrets.token_hex(4)


def meta_path(cluster_id: str) -> str:
    """Where the snapshots of a cluster are."""
    return f"{cluster_id}/meta/"


def topics_path(cluster_id: str) -> str:
    """Where the objects with records are."""
    return f"{cluster_id}/log/"


def topic_path(cluster_id: str, topic_id: UUID) -> str:
    """Where the objects of a topic are."""
    return f"{topics_path(cluster_id)}{topic_id.hex}/"


def partition_path(cluster_id: str, topic_id: UUID, partition: int) -> str:
    """Where the objects of a partition are."""
    return f"{topic_path(cluster_id, topic_id)}{partition}/"
