"""The names of objects in the bucket. A name is all that Redis keeps of an object, and what a recovery needs.

    <first offset>-<last offset>-<largest timestamp>-<leader epoch>-<written>-<token>

The offsets have 16 digits, so the names of a partition are sorted by offset. If no record has a timestamp, the time of
the copy follows as `<time>c`, so that the object expires. `written` is the counter of the partition
at the end of the object. Each attempt to write an object has another `token`.

    <cluster id>/log/<topic id>/<partition>/<name>
    <cluster id>/meta/<time in ms>                     topics, configs and offsets (snapshots.py)
    owners/<cluster id>                                who may write (owner.py)
"""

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
    """A running total: the bytes that were ever appended to the partition, up to the end of this object."""
    token: str
    timed: bool = True

    @classmethod
    def read(cls, name: str) -> LogObject | None:
        """Parse the name of an object. Return None if it is no such name."""
        match = NAME.fullmatch(name)
        if match is None:
            return None
        first_offset, last_offset, time_ms, copy_time_mark, epoch, written, token = match.groups()
        return cls(
            first_offset=int(first_offset),
            last_offset=int(last_offset),
            max_timestamp=int(time_ms),
            leader_epoch=int(epoch),
            written=int(written),
            token=token,
            timed=not copy_time_mark,
        )

    def __str__(self) -> str:
        """Return the name of the object in the bucket."""
        copy_time_mark = "" if self.timed else "c"
        return (
            f"{self.first_offset:016d}-{self.last_offset:016d}-{self.max_timestamp}{copy_time_mark}"
            f"-{self.leader_epoch}-{self.written}-{self.token}"
        )


def create_token() -> str:
    """Return a random token for one attempt to write an object."""
    return secrets.token_hex(4)


def format_meta_path(cluster_id: str) -> str:
    """Return the folder with the snapshots of a cluster."""
    return f"{cluster_id}/meta/"


def format_topics_path(cluster_id: str) -> str:
    """Return the folder with the records of all topics of a cluster."""
    return f"{cluster_id}/log/"


def format_topic_path(cluster_id: str, topic_id: UUID) -> str:
    """Return the folder with the objects of a topic."""
    return f"{format_topics_path(cluster_id)}{topic_id.hex}/"


def format_partition_path(cluster_id: str, topic_id: UUID, partition: int) -> str:
    """Return the folder with the objects of a partition."""
    return f"{format_topic_path(cluster_id, topic_id)}{partition}/"
