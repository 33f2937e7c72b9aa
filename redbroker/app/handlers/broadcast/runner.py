"""Calls the broadcast handlers of one topic with each of its records, one call at a time.

consumer without a group ──► decode ──► handler
                               └───────────┴── fails ──► it is logged and counted, and the next record comes
"""

import asyncio
import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from redbroker.app.calls.chain import Chain
from redbroker.app.calls.context import Context
from redbroker.app.calls.handler import Handler
from redbroker.app.calls.hooks import Hook
from redbroker.app.calls.labels import format_function_names
from redbroker.app.calls.outage_watch import format_reason
from redbroker.app.calls.runner import Runner
from redbroker.app.handlers.broadcast.open_transactions import watch_open_transactions
from redbroker.app.handlers.broadcast.positions import Position, Positions
from redbroker.app.handlers.call.handler_functions import decode_with_type
from redbroker.app.handlers.subscription import Subscription
from redbroker.app.sending.sender import RunningInstance, Sender
from redbroker.app.values.schema_waits import CURRENT_WAITS, SchemaWaits
from redbroker.base.background import await_shielded, cancel_and_wait, start_own_task
from redbroker.base.error_text import format_error
from redbroker.base.progress import DueStep
from redbroker.base.troubles import SKIPPED_S, Owner, TroubleKey
from redbroker.base.types import BROADCAST, TopicPartition, format_record_position
from redbroker.client.consumer.consumer import Consumer
from redbroker.client.failure_headers import find_earlier_attempts
from redbroker.client.tracing import record_error
from redbroker.client.types import ConsumerRecord
from redbroker.engine import Engine
from redbroker.engine.reports.service_reports import Flow

log = logging.getLogger(__name__)

CONSUMER_SETTINGS: Mapping[str, Any] = {
    "auto_offset_reset": "earliest",  # for what is newer than the process, and after retention has passed it
    "undecodable": "skip",  # for broken batches
}
GROUP_HEALTH_KEYS = ("held_back", "waiting_key_s", "retried", "dead", "unhandled", "inbox_skipped", "outages")


class BroadcastRunner(Runner):
    """Runs the broadcast `subscriptions` of one topic until it is cancelled or fails.

    settings   of the consumer, from the app
    positions  where it begins. It updates them when it ends, for the runner that replaces it
    """

    kind = "broadcast"

    def __init__(
        self,
        subscriptions: Sequence[Subscription],
        *,
        instance: RunningInstance,
        sender: Sender,
        settings: Mapping[str, Any],
        hooks: Sequence[Hook],
        positions: Positions,
    ) -> None:
        connection = instance.connection
        self._consumer = Consumer(storage=connection, config={**settings, **CONSUMER_SETTINGS})
        self._consumer._only_listens = True  # so hundreds of such processes cost Redis as little as idle senders
        super().__init__(self._consumer)
        self._topic = subscriptions[0].topic
        self.name = f"The broadcast of {self._topic.name}"
        self._engine = connection.engine
        self._sender = sender
        self._positions = positions
        self._chain = Chain(
            topic=self._topic.name,
            group=BROADCAST,
            clock=sender.clock,
            is_cancelled=lambda: self.is_stopping,
            failures=instance.failures,
            hooks=hooks,
            storage_url=connection.settings.storage_url,
        )
        self.threads = self._chain.threads
        self._troubles = connection._troubles
        self._handlers: dict[Subscription, Handler] = {}
        for subscription in subscriptions:
            if annotation_problem := subscription.check_handler():
                log.error("%s: %s", self.name, annotation_problem)
            function = subscription.functions[Any]
            self._handlers[subscription] = self._chain.create_handler(function, subscription.timeout_s, Context)
        self._schema_waits = SchemaWaits()
        self._record: ConsumerRecord | None = None  # the last one that was polled
        self._handling: asyncio.Task[None] | None = None  # calls the handlers with that record
        self._call_began_s: dict[Subscription, float] = {}  # of the call that runs, if one does

    # --- running -------------------------------------------------------------------------------------------------

    def _start_tasks(self) -> list[asyncio.Task[None]]:
        """Subscribe, set the position of each partition that has one, and start reading."""
        self._consumer.subscribe([self._topic.name])
        for state in self._consumer._partitions.values():
            assert state.topic is not None
            if position := self._positions.get((state.topic.id, state.partition.partition)):
                state.seek(position.offset, position.leader_epoch)
        loops = [self._read()]
        if isinstance(self._engine, Engine):  # with `kafka://`, the brokers watch them
            loops.append(watch_open_transactions(self._engine))
        return [self._supervisor.start(loop) for loop in loops]

    async def _read(self) -> None:
        """Handle each record until cancelled. Raises the error of a read that no retry can solve."""
        CURRENT_WAITS.set(self._schema_waits)
        async for record in self._consumer:
            self._record = record
            # A task of its own outlasts a stop of this one, and keeps a handler's context variables from later records.
            self._handling = start_own_task(self._handle(record))
            await await_shielded(self._handling)

    async def _drain(self) -> None:
        """Stop reading, give the handlers `drain_s` for the current record, and note the positions."""
        await self._supervisor.stop()
        if self._handling is not None:
            await asyncio.wait([self._handling], timeout=max(subscription.drain_s for subscription in self._handlers))
            await cancel_and_wait(self._handling)
        self._chain.close()
        self._note_positions()

    def _note_positions(self) -> None:
        """Note where the next runner begins: after the polled records, or at one whose handlers were cancelled."""
        cancelled = self._record if self._handling is not None and self._handling.cancelled() else None
        for partition, state in self._consumer._partitions.items():
            if state.topic is None or not state.has_position:
                continue
            offset = self._consumer.polled_to(partition)
            if cancelled is not None and cancelled.partition == partition.partition:
                offset = min(offset, cancelled.offset)
            self._positions[state.topic.id, partition.partition] = Position(offset, state.record_epoch)

    async def _handle(self, record: ConsumerRecord) -> None:
        """Call each handler with a record, in the order of their declaration."""
        if self._topic.has_schemas:
            await self._topic.load_schemas([record])
        for subscription, handler in self._handlers.items():
            handler.check_threads()  # raises if too many timed-out calls still run
            self._call_began_s[subscription] = self._sender.clock.now_s()
            try:
                await self._chain.run_attempt(partial(self._call, subscription), record, record)
            finally:
                self._call_began_s.clear()

    async def _call(self, subscription: Subscription, record: ConsumerRecord, span: Any) -> None:
        """Decode a record, and call one handler with it. If either fails, report that, and do not raise."""
        try:
            _, decoded = decode_with_type(subscription, record)
            origin = find_earlier_attempts(record, self._topic.name)
            context = Context(decoded, origin, BROADCAST, self._sender.send, self._sender.app)
            await self._handlers[subscription].run(decoded.value, context)
        except Exception as error:
            record_error(span, error)
            self._report_failure(subscription, record, error)
        else:
            self._chain.counts.handled += 1

    def _report_failure(self, subscription: Subscription, record: ConsumerRecord, error: Exception) -> None:
        """Count and log a record that a handler has not handled, and put it on the list of problems."""
        self._chain.note_failure(record, error)
        self._chain.counts.skipped += 1
        position = format_record_position(record.topic, record.partition, record.offset)
        function = format_function_names(subscription.functions.values())
        message = "%s has failed in the broadcast handler %s, and is skipped: %s"
        self._chain.failure_log.add(log, logging.ERROR, error, message, position, function, format_error(error))
        self._troubles.note(
            TroubleKey(self.find_owner(), "broadcast", function),
            "skipped",
            line=None,
            reason=f"{position} has failed with {format_reason(error)}",
            remedy="Fix the error. A broadcast handler does not get a record again.",
            function=function,
            ends_in_s=SKIPPED_S,
        )

    # --- what the app asks ---------------------------------------------------------------------------------------

    @property
    def needs_positions(self) -> bool:
        return False  # no later process continues at them

    @property
    def failure_message(self) -> str:
        return f"{self.name} failed, and handles no more records"

    def find_owner(self) -> Owner:
        """Return its topic without a group, so that the list of problems names the service."""
        return Owner(topic=self._topic.name)

    def count_records(self) -> list[tuple[Flow, int]]:
        """Return the records that it has finished, for the map of services."""
        return [(Flow(self._topic.name, BROADCAST), self._chain.counts.finished // len(self._handlers))]

    def health(self) -> dict[str, Any]:
        """Return an entry of `app.health()["subscriptions"]`. What only a group has is 0."""
        consumer_health = self._consumer.health()
        counts = self._chain.counts
        state = "joined" if consumer_health.assignment else "standby"
        call_s = 0.0
        for subscription, began_s in self._call_began_s.items():
            call_s = self._sender.clock.now_s() - began_s
            # A handler that waits for the schema registry is not stuck: a restart would not help.
            if min(call_s, self._schema_waits.seconds_since_long_wait) > subscription.stuck_after_s:
                state = "stuck"
        return {
            "topic": self._topic.name,
            "group": BROADCAST,
            "state": state,
            "lag_records": consumer_health.lag_records,
            "lag_s": consumer_health.lag_s,
            "partitions": len(consumer_health.assignment),
            "in_flight": int(self._is_handling),
            "oldest_s": call_s,
            "handled": counts.handled,
            "skipped": counts.skipped + sum(self._consumer.skipped().values()),
            "outage": None,
            **dict.fromkeys(GROUP_HEALTH_KEYS, 0),
        }

    def list_due_steps(self) -> list[DueStep]:
        """Return the reads that should advance now, without a request to Redis."""
        return self._consumer._list_due_steps()

    @property
    def _is_handling(self) -> bool:
        return self._handling is not None and not self._handling.done()

    # --- for tests without a server ------------------------------------------------------------------------------

    def get_activity_marker(self) -> object:
        """Return a value that changes whenever a record begins or ends."""
        return replace(self._chain.counts), self._handling

    async def has_started_all(self) -> bool:
        """Return whether a handler runs, or no record is left."""
        return bool(self._call_began_s) or await self.is_settled()

    async def is_settled(self) -> bool:
        """Return whether all records of the topic are handled."""
        topic = self._engine.topics.get(self._topic.name)
        assert topic is not None
        partitions = {TopicPartition(topic.name, index) for index in range(topic.partitions)}
        if not partitions <= self._consumer.assignment():
            return False
        end_offsets = await self._consumer.end_offsets(*partitions)
        has_polled_all = all(self._consumer.polled_to(partition) >= end for partition, end in end_offsets.items())
        return has_polled_all and not self._is_handling
