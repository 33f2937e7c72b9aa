"""What the handling of single records and of batches have in common.

    decode ──► handler returns ──► send the result to `to`
       │          └── raises ──► it waits, or goes to a retry topic or the dead-letter topic
       └── fails ──► `undecodable`: it waits, is skipped, or goes to the dead-letter topic

A record is done when its handler has returned, or when its copy is stored in a retry or dead-letter topic. If the
record must wait in its place, for its next attempt or for an outage to end, `process` raises `NotDone`.
"""

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Any

from redbroker.app.calls.chain import Chain
from redbroker.app.calls.failures import Failures
from redbroker.app.handlers.call.dead_letters import DeadLetters
from redbroker.app.handlers.call.decoder import RecordDecoder
from redbroker.app.handlers.call.failed_attempts import FailedAttempts
from redbroker.app.handlers.call.handler_functions import HandlerFunctions
from redbroker.app.handlers.call.record_outages import RecordOutages
from redbroker.app.handlers.call.send_memory import SendMemory
from redbroker.app.handlers.commit.commits import SubscriptionCommits
from redbroker.app.handlers.handler_inbox import DatabaseWatch
from redbroker.app.handlers.order.key_guard import KeyGuard
from redbroker.app.handlers.order.partition_work import raise_if_waiting
from redbroker.app.handlers.subscription import Subscription
from redbroker.app.sending.result_buffer import ResultBuffer
from redbroker.app.sending.sender import Sender
from redbroker.base.types import TopicPartition
from redbroker.client.consumer.consumer import Consumer
from redbroker.client.types import ConsumerRecord


class DeliveryLimitError(Exception):
    """No member that began this record has a stored commit for it."""

    def __init__(self, limit: int) -> None:
        super().__init__(
            f"{limit} members in a row began this record, and Redis has no commit for it (delivery_limit). Possible"
            " causes: their processes were dead or blocked, or could not reach Redis, for longer than their session; or"
            " Redis lost the commit in a restart or failover."
        )


@dataclass(frozen=True, kw_only=True)
class CallParts:
    """The parts of one subscription that each `Processor` works with."""

    subscription: Subscription
    consumer: Consumer
    commits: SubscriptionCommits
    sender: Sender
    buffer: ResultBuffer | None
    """Keeps results until a transaction stores them. It is None without `exactly_once`."""
    chain: Chain
    functions: HandlerFunctions
    decoder: RecordDecoder
    key_guard: KeyGuard
    outages: RecordOutages
    failed_attempts: FailedAttempts
    send_memory: SendMemory
    dead_letters: DeadLetters
    problems: Failures
    """Counts successes and failures for the list of problems."""
    database_watch: DatabaseWatch | None
    """Runs the calls of a handler with `inbox`."""


class Processor(ABC):
    """Carries out the calls that the executor starts for one subscription."""

    def __init__(self, parts: CallParts) -> None:
        self._subscription = parts.subscription
        self._consumer = parts.consumer
        self._commits = parts.commits
        self._sender = parts.sender
        self._buffer = parts.buffer
        self._chain = parts.chain
        self._counts = parts.chain.counts
        self._functions = parts.functions
        self._decoder = parts.decoder
        self._key_guard = parts.key_guard
        self._outages = parts.outages
        self._failed_attempts = parts.failed_attempts
        self._dead_letters = parts.dead_letters
        self._send_memory = parts.send_memory
        self._problems = parts.problems
        self._database_watch = parts.database_watch

    @abstractmethod
    async def process(self, records: list[ConsumerRecord]) -> None:
        """Handle the records of one call, which are from one partition, and return when all are done.

        Raises `NotDone` if some must run again. Any other exception stops the subscription.
        """

    @abstractmethod
    async def _deliver(self, record: ConsumerRecord, span: Any) -> None:
        """Call the handler with this record alone, and deal with its result or its failure."""

    async def _deliver_counted(self, record: ConsumerRecord, span: Any) -> None:
        """Count this delivery in a commit, and deliver the record. After `delivery_limit`, make it a dead letter.

        The previous owner of the partition has died, so this record may be one that kills its process.
        """
        partition = TopicPartition(record.topic, record.partition)
        limit = self._subscription.delivery_limit
        assert limit is not None  # otherwise no delivery is counted
        async with self._commits.count_delivery(partition, record.offset, limit) as may_deliver:
            if may_deliver:
                await self._deliver(record, span)
            else:
                raise_if_waiting(await self._dead_letters.store(record, DeliveryLimitError(limit)))

    async def _confirm_session(self) -> None:
        """If the event loop was blocked for longer than the session, wait for the group's next response.

        If the group has given the partition to another member meanwhile, this task is cancelled here. Otherwise both
        members would store the result.
        """
        membership = self._consumer.membership
        if membership is not None and membership.is_session_overdue:
            await membership.confirm_session()
