"""A receipt says where Redis has stored an event. With it, a relay can later prove that Redis has lost the event.

Offsets are used again after a loss, but each loss ends a leader epoch. So a receipt names the epoch, and the position
of the event in it. Redis knows where each epoch has ended, whatever was written, trimmed or compacted since.
"""

import functools
import json
from typing import TYPE_CHECKING, NamedTuple
from uuid import UUID

from redbroker.base.errors import value_or_raise
from redbroker.engine.log.witnesses import UNKNOWN, Witnesses

if TYPE_CHECKING:
    from redbroker.engine.interface import ClientEngine
    from redbroker.engine.metadata.topic import Topic

NO_EPOCH = -1
"""The leader epoch is unknown, so no loss in the partition can be proved."""
IN_LOG = 0
"""The `writer` of records that are appended."""
ALL = 0
"""As the first lost position: the whole run is lost."""


class Run(NamedTuple):
    """What the events have in common that a partition has got in one leader epoch. A loss takes only their end.

    writer        `IN_LOG`, or the witness of delayed events or jobs: see `engine/log/witnesses.py`
    is_witnessed  whether Redis has remembered `topic_id`
    """

    cluster_id: str
    topic_id: str
    partition: int
    epoch: int
    writer: int
    is_witnessed: bool


class Receipt(NamedTuple):
    """Where an event is stored. `position` is its offset, or the number of its witness."""

    run: Run
    position: int


class CheckedTopic(NamedTuple):
    """A topic as a relay has found it when it had all kept events. `topic` is None if it did not exist.

    `epochs` has the leader epoch of each partition that has responded.
    """

    cluster_id: str
    topic: Topic | None
    is_witnessed: bool
    epochs: dict[int, int]

    def make_run(self, partition: int, writer: int) -> Run:
        """Return the run of the events that are sent now."""
        assert self.topic is not None
        return Run(self.cluster_id, self.topic.id.hex, partition, self.epochs[partition], writer, self.is_witnessed)

    def has_topic_of(self, run: Run) -> bool:
        """Return whether a run was sent to this topic, and not to an earlier one with its name."""
        return self.topic is not None and (run.cluster_id, run.topic_id) == (self.cluster_id, self.topic.id.hex)

    def is_current(self, run: Run) -> bool:
        """Return whether a run is in the leader epoch that was checked, so that nothing of it can be lost."""
        return self.has_topic_of(run) and run.epoch == self.epochs.get(run.partition)


@functools.lru_cache(maxsize=10_000)
def format_run(run: Run) -> str:
    """Return the content of the column `run`."""
    return json.dumps(run, separators=(",", ":"))


def parse_run(stored: str) -> Run:
    """Parse the column `run`. Fields that a later version has added are ignored."""
    return Run(*json.loads(stored)[: len(Run._fields)])


async def find_first_lost(
    engine: ClientEngine, witnesses: Witnesses, name: str, checked: CheckedTopic, run: Run
) -> int | None:
    """Return from which position on Redis lacks a run of this cluster, or None if nothing proves a loss.

    The position can be after the end of the run. Raises KafkaError.
    """
    topic = checked.topic
    if topic is None or not checked.has_topic_of(run):
        is_lost = run.is_witnessed and not await witnesses.witness_topic(name, UUID(run.topic_id))
        return ALL if is_lost else None
    if run.partition >= topic.partitions:  # only a loss removes partitions, but Kafka's metadata can be old
        return ALL if run.is_witnessed else None
    if run.epoch == NO_EPOCH or run.partition not in checked.epochs:
        return None
    if run.writer != IN_LOG:
        number = await witnesses.witness_partition(topic, run.partition, run.epoch, run.writer, number=0)
        return None if number == UNKNOWN else number + 1
    [result] = await engine.log.epoch_end([(topic, run.partition, run.epoch)], fail_fast=True)
    end = value_or_raise(result)
    if end.end_offset < 0:
        return None
    return end.end_offset if end.epoch == run.epoch else ALL  # the log knows only an earlier epoch
