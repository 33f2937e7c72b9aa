"""Finds out when the records of retry topics are due, also if the clock of their writer was wrong."""

from typing import NamedTuple

from redbroker.app.retries import Retry
from redbroker.base.types import TopicPartition
from redbroker.client.clock import Clock
from redbroker.client.consumer.consumer import Consumer
from redbroker.client.failure_headers import History
from redbroker.client.types import ConsumerRecord


class EarlyPoll(NamedTuple):
    """A poll that has returned a retry with a timestamp in the future. `polled_s` is on the monotonic clock."""

    end_offset: int
    polled_s: float


class DueTimes:
    """The due times of the retries that one consumer polls."""

    def __init__(self, consumer: Consumer, retry: Retry, clock: Clock) -> None:
        self._consumer = consumer
        self._retry = retry
        self._clock = clock
        self._early_polls: dict[TopicPartition, EarlyPoll] = {}

    def compute_ms(self, partition: TopicPartition, record: ConsumerRecord, history: History) -> int:
        """Return when a retry is due: usually at the time in its header.

        If its timestamp is in the future, the clock of its writer was ahead, and the time in its header is too late.
        Waiting for that would hold up all later retries of the partition. So its delay is counted from the poll that
        first returned it.
        """
        now_ms = self._clock.now_ms()
        retry = self._retry
        early_poll = self._early_polls.get(partition)
        if early_poll is None or record.offset >= early_poll.end_offset:  # it was not part of the remembered poll
            if record.timestamp_ms <= now_ms:
                return history.due_ms
            early_poll = EarlyPoll(end_offset=self._consumer.polled_to(partition), polled_s=self._clock.now_s())
            self._early_polls[partition] = early_poll
        attempt = min(history.attempts, retry.attempts)
        configured_delay_ms = round(retry.pause_s(attempt) * 1000)
        writer_delay_ms = history.due_ms - record.timestamp_ms
        # Derive the time of the poll from the monotonic clock, because the wall clock may have been set since.
        polled_ms = now_ms - round((self._clock.now_s() - early_poll.polled_s) * 1000)
        return min(history.due_ms, polled_ms + max(writer_delay_ms, configured_delay_ms))

    def forget(self, partition: TopicPartition) -> None:
        """Drop the state of a partition whose owner has changed."""
        self._early_polls.pop(partition, None)
