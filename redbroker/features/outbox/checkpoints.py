"""What ties the commits of a group to its database, and where the group returns to. There is no I/O here.

    the database   for each partition, a `Checkpoint`: a copy of its last commit, with a stamp that only grows
    Redis          in the metadata of that commit, a `Seal`: the id of the database, and that stamp

The checkpoint is stored first. So a seal whose stamp the database lacks shows that the database has gone back. A commit
without a seal, as after a seek, shows nothing. See docs/internals/decisions/0060-database-checkpoints.md.
"""

import hashlib
import json
import re
from collections.abc import Mapping
from typing import NamedTuple

from redbroker.base.types import TopicPartition
from redbroker.engine.rules.done_records import PREFIX as DONE_PREFIX
from redbroker.engine.rules.done_records import TERMINATOR, find_word
from redbroker.engine.rules.group_position import GroupPosition
from redbroker.engine.rules.skipped_events import PREFIX as LEDGER_PREFIX
from redbroker.engine.rules.skipped_events import HasMetadata

PREFIX = DONE_PREFIX + "db:"
"""It looks like a note of done records for another offset. So 0.12.0 ignores it, a seek drops it, a rename keeps it."""
SEAL = re.compile(":".join(["([0-9a-f]{1,16})"] * 6))
NOTES_START = re.compile(f"(?:^| )(?={DONE_PREFIX}|{LEDGER_PREFIX})")


class Seal(NamedTuple):
    """The part of a commit's metadata that names its checkpoint.

    group_hash    stands for the group in the ids of checkpoints. A renamed group inherits it with its commits
    stamp         the database must have this one, or a later one. It is 0 if there is no checkpoint yet
    first_stamp   since this stamp, each commit of the partition had a seal. That began at `first_offset`
    repeat_end    the group had done the records before this offset when it last went back
    """

    database_id: int
    group_hash: int
    stamp: int
    first_stamp: int
    first_offset: int
    repeat_end: int

    def format(self) -> str:
        """Return the word for the metadata."""
        return PREFIX + ":".join(f"{number:x}" for number in self) + TERMINATOR

    def build_row_id(self, partition: TopicPartition) -> str:
        """Return the id of the checkpoint in `redbroker_groups`."""
        return f"{self.group_hash:x}/{partition.topic}/{partition.partition}"


class Checkpoint(NamedTuple):
    """A commit as the database has it: the database has the changes of all records that it calls done."""

    stamp: int
    topic_id: str
    offset: int
    leader_epoch: int
    notes: str
    """The metadata, without the counts of deliveries."""

    @classmethod
    def decode(cls, stamp: int, progress: str) -> Checkpoint:
        """Return the checkpoint in a row."""
        topic_id, offset, leader_epoch, notes, *_ = json.loads(progress)  # a later version may append items
        return cls(stamp, topic_id, offset, leader_epoch, notes)

    def encode(self) -> str:
        """Return the column `progress`."""
        return json.dumps([self.topic_id, self.offset, self.leader_epoch, self.notes])


def hash_group(name: str) -> int:
    """Return the `group_hash` of a group that inherits none."""
    return int.from_bytes(hashlib.blake2b(name.encode(), digest_size=6).digest())


def parse_seal(metadata: str) -> Seal | None:
    """Return the seal in the metadata of a commit; None if it has none, or a damaged one."""
    match = SEAL.match(find_word(metadata, PREFIX) or "")  # a later version may append fields
    return None if match is None else Seal(*(int(number, 16) for number in match.groups()))


def read_seals(commits: Mapping[TopicPartition, HasMetadata]) -> dict[TopicPartition, Seal]:
    """Return the seals of those commits that have one."""
    return {partition: seal for partition, commit in commits.items() if (seal := parse_seal(commit.metadata))}


def split_metadata(metadata: str) -> tuple[str, str]:
    """Return the counts of deliveries, and the notes that follow them."""
    deliveries, *notes = NOTES_START.split(metadata, maxsplit=1)
    return deliveries, "".join(notes)


def add_seal(metadata: str, seal: Seal) -> str:
    """Return the metadata with a seal. That follows the deliveries, which must come first."""
    deliveries, notes = split_metadata(metadata)
    return " ".join(word for word in (deliveries, seal.format(), notes) if word)


def find_database_id(seals: Mapping[TopicPartition, Seal], topic: str) -> int | None:
    """Return the id of the database to which a group belongs in a topic, or None if it belongs to none yet.

    If two have begun at the same moment, the first one counts. Retry topics do not, because a seek leaves them out.
    """
    claims = [(seal.first_stamp, seal.database_id) for partition, seal in seals.items() if partition.topic == topic]
    return min(claims)[1] if claims else None


def choose_position(known: GroupPosition, current: GroupPosition, *, forgotten_end: int) -> GroupPosition:
    """Return where a group continues whose database has only what is done in `known`.

    It stays behind `forgotten_end`, because the inbox might not skip the handled records before that. And it passes no
    record that is not done in `current`, its position in Redis.
    """
    offset = max(known.offset, forgotten_end)
    if current.offset < offset:
        return current.cut_at(offset)
    return known if offset == known.offset else known.advance_to(offset)
