"""Copies the committed offsets of groups, until a consumer commits here.

Each copied entry has a mark, which the first commit of a consumer removes. So the mirror never replaces what consumers
have committed here, also after it was restarted.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError, raised
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.engine.groups.offsets import MIRRORED, NO_COMMIT, Commit, field

if TYPE_CHECKING:
    from redbroker.engine import Engine


Offsets = Mapping[TopicPartition, int]

AGAIN_S = 3_600.0
"""Redis forgets offsets that were not committed for days. So unchanged ones are copied again after this time."""

AT_ONCE = 50


class GroupCopy:
    """The committed offsets of all groups of a cluster."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.unmoved: dict[str, set[str]] = {}
        """The groups that have not committed here yet, and their topics."""

    async def store(
        self, committed: Mapping[str, Offsets | KafkaError], ends: Mapping[TopicPartition, int]
    ) -> list[KafkaError]:
        """Copy the offsets of mirrored partitions. Returns an error for each group that failed.

        `ends` are their log end offsets here: no offset goes beyond.
        """
        failed: list[KafkaError] = []
        for some in split_into_chunks(list(committed.items()), AT_ONCE):
            failed += filter(None, await asyncio.gather(*(self._copy(name, offsets, ends) for name, offsets in some)))
        return failed

    async def _copy(
        self, group: str, offsets: Offsets | KafkaError, ends: Mapping[TopicPartition, int]
    ) -> KafkaError | None:
        try:
            known = raised(offsets)
            if wanted := {at: min(known[at], ends[at]) for at in known.keys() & ends.keys()}:
                await self._store(group, wanted)
        except KafkaError as error:
            if error.code is not ErrorCode.NON_EMPTY_GROUP:
                return KafkaError(error.code, f"The offsets of group {group} are not copied: {error.message}")
        return None

    async def _store(self, name: str, wanted: Offsets) -> None:
        """Store the offsets that no consumer has committed here."""
        stored = {at: (entry, committed) for at, entry, committed in await self._engine.offsets.entries(name)}
        found = {at: stored.get(field(at), (b"", NO_COMMIT)) for at in wanted}
        mirrored = [at for at, (entry, _) in found.items() if not entry or entry.endswith(MIRRORED)]
        self.unmoved[name] = {at.topic for at in mirrored}
        oldest_ms = (time.time() - AGAIN_S) * 1000
        changed = [at for at in mirrored if found[at][1].offset != wanted[at] or found[at][1].commit_ms < oldest_ms]
        if changed:  # if an entry changes meanwhile, nothing is stored, and the next call tries again
            commits = [Commit(*at, wanted[at]) for at in changed]
            await self._engine.offsets.move(name, commits, [found[at][0] for at in changed], mirrored=True)
