"""Remembers the waiting records that an operator has asked to try now or to give up, and what has become of them."""

from typing import Literal

from redbroker.base.types import TopicPartition
from redbroker.client.types import ConsumerRecord

Outcome = Literal["succeeded", "dead", "failed"]
"""How a record has become done: it was handled, made a dead letter, or sent to a retry topic. `Answer` counts these."""


class RequestedRecords:
    """The records of one subscription that the requests of operators concern."""

    def __init__(self) -> None:
        self._given_up_offsets: dict[TopicPartition, set[int]] = {}
        self._outcomes: dict[tuple[TopicPartition, int], Outcome] = {}

    def give_up(self, partition: TopicPartition, offset: int) -> None:
        """Let the next failure of a record be its last one."""
        self._given_up_offsets.setdefault(partition, set()).add(offset)

    def is_given_up(self, record: ConsumerRecord) -> bool:
        """Return whether an operator has said that a record must become a dead letter if it fails again."""
        partition = TopicPartition(record.topic, record.partition)
        return record.offset in self._given_up_offsets.get(partition, ())

    def end_giving_up(self, partition: TopicPartition, offset: int) -> None:
        """Forget that a record was given up, because it is done."""
        self._given_up_offsets.get(partition, set()).discard(offset)

    def end_giving_up_in(self, partition: TopicPartition) -> None:
        """Forget which records of a partition were given up, because it has left this member."""
        self._given_up_offsets.pop(partition, None)

    def watch(self, partition: TopicPartition, offset: int) -> None:
        """Begin to record what becomes of a record. Unless it is sent to another topic, it ends by succeeding."""
        self._outcomes.setdefault((partition, offset), "succeeded")

    def note_sent_away(self, record: ConsumerRecord, outcome: Literal["dead", "failed"]) -> None:
        """Note that a record has gone to the dead-letter topic or to a retry topic, if it is being watched."""
        position = TopicPartition(record.topic, record.partition), record.offset
        if position in self._outcomes:
            self._outcomes[position] = outcome

    def get_outcome(self, partition: TopicPartition, offset: int) -> Outcome:
        """Return what has become of a watched record. Call it only when the record is done."""
        return self._outcomes[partition, offset]

    def stop_watching(self) -> None:
        """Forget all outcomes, because each request has its answer."""
        self._outcomes.clear()
