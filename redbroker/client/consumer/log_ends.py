"""Looks up the end of the partitions that are not being read, so that their lag stays up to date.

A read also returns the end of the log. But a partition is not read while it is paused, or its buffer is full: just when
its lag grows.
"""

from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError
from redbroker.base.periodic import repeat_after, sleep_to_tick
from redbroker.client.consumer.partition_state import PartitionState, get_end_offset

if TYPE_CHECKING:
    from redbroker.base.types import TopicPartition
    from redbroker.client.consumer.config import ConsumerConfig
    from redbroker.engine.interface import ClientLog

REFRESH_S = 2.0


class LogEnds:
    """Keeps `latest_end_offset` of `partitions` up to date."""

    def __init__(
        self, log: ClientLog, config: ConsumerConfig, partitions: dict[TopicPartition, PartitionState]
    ) -> None:
        self._log = log
        self._config = config
        self._partitions = partitions

    async def run(self) -> None:
        """Look up the outdated ends every `REFRESH_S`, until cancelled. After an error, an end stays as it was."""
        await repeat_after("The lookup of the log ends", self._refresh_outdated, self._wait)

    async def _wait(self) -> None:
        for state in self._partitions.values():
            state.was_read_lately = False
        await sleep_to_tick(REFRESH_S)

    async def _refresh_outdated(self) -> None:
        if outdated := self._select_outdated():
            await self._refresh(outdated)

    def _select_outdated(self) -> list[PartitionState]:
        """Return the partitions whose end offset may be outdated, because they were not read lately.

        One that waits for a read is left out, because that read returns its end. But a full buffer stops all reads.
        """
        states = self._partitions.values()
        is_buffer_full = sum(state.buffered_bytes for state in states) >= self._config.prefetch_bytes
        return [
            state
            for state in states
            if state.topic is not None and not state.was_read_lately and (is_buffer_full or not state.waits_for_read)
        ]

    async def _refresh(self, states: list[PartitionState]) -> None:
        """Look up the ends of these partitions together."""
        partitions = []
        for state in states:
            assert state.topic is not None
            partitions.append((state.topic, state.partition.partition))
        results = await self._log.bounds(partitions, fail_fast=True)
        for state, bounds in zip(states, results, strict=True):
            # A read during the look-up may have returned a newer end.
            if not isinstance(bounds, KafkaError) and not state.was_read_lately:
                state.latest_end_offset = get_end_offset(bounds, committed=self._config.reads_committed)
