"""Runs an app without a server: producer, consumers and groups are the real ones, only Redis is replaced by fakeredis.

    async with app.test() as t:
        await t.send("orders", Order(id=1), key="42")      # returns when the handlers have finished
        assert await t.sent("invoices") == [Invoice(1)]
        await t.advance(30)                                # also runs the retries of these 30 seconds

The clock moves only with `advance`. `t.failures` contains the exceptions of handlers. Methods raise what stops the app.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any

from redbroker.app.hosting.instance import Instance
from redbroker.app.testing.blocking_test import BlockingAppTest
from redbroker.base.durations import LONGEST_MS, Duration, in_ms
from redbroker.base.errors import KafkaError
from redbroker.base.timeouts import timeout
from redbroker.client.clock import ManualClock
from redbroker.client.connection import Connection
from redbroker.client.consumer.aborted import hide_aborted
from redbroker.client.types import ConsumerRecord, Sent
from redbroker.engine import Engine
from redbroker.engine.interface import on_redis
from redbroker.engine.log.log import Read
from redbroker.engine.memory.storage import MemoryNotifications, MemoryStorage
from redbroker.engine.shares.delayed import APPENDED
from redbroker.jobs.records import function_of, level_names
from redbroker.settings.config import Settings
from redbroker.streams.values.any_value import reads_as_text
from redbroker.wire.records import iter_records, read_header

if TYPE_CHECKING:
    from redbroker.app.calls.runner import Runner
    from redbroker.app.declarations.declarations import Declarations
    from redbroker.app.hosting.host import Host
    from redbroker.app.jobs.function import JobFunction
    from redbroker.engine.metadata.topic import Topic


SETTLE_S = 10.0
STEP_S = 1.0
"""Real time that `advance` waits for handlers before it moves the clock to the next retry or time limit."""
HANGING_STEP_S = 0.02
"""The same before the clock moves, and after a step in which a handler has taken longer."""
CHECKS_MIN = 25
POLL_S = 0.002
ALL_BYTES = 1 << 30
ALL_JOBS = 1 << 20
JOBS_KEY = re.compile(rb"\{(.+):\d+\}:(log|delayed|schedule_times)$")


class MemoryConnection(Connection):
    """A connection whose engine stores everything in this process. It has the app's settings and the test's clock."""

    def __init__(self, clock: ManualClock, settings: Settings) -> None:
        super().__init__("embedded:")
        self.settings = settings.model_copy(update={"replicas": None, "min_insync_replicas": None})
        self.clock = clock
        self.first_jobs = defaultdict[str, asyncio.Event](asyncio.Event)  # by queue: it has a job or a schedule

    async def __aenter__(self) -> Connection:
        context = Engine.in_memory(self.settings, self.clock.now_ms)
        self._engine = await context.__aenter__()
        assert isinstance(self._engine.storage, MemoryStorage)
        self.server = self._engine.storage.server
        self._context = context
        self.server.added = self._added
        return self

    def _added(self, key: bytes) -> None:
        if found := JOBS_KEY.search(key):
            for name in (found[1], found[1].rpartition(b".")[0]):  # the topic can be that of a priority
                self.first_jobs[name.decode()].set()


class AppTest:
    """The `t` of `async with app.test() as t`.

    `clock`, `engine` and `schema_registry` are those of the test. Everything else:

        app = RedBroker()
        lines = app.topic("lines", value=str, partitions=1)
        greet = app.queue("greetings").function(name="greet")(lambda name: print(name))
        async with app.test() as t:
            await t.send("lines", "first")  # returns when the handlers have finished
            await lines.send("second")
            await t.settle()  # waits for the handlers, too
            await t.advance(60)  # moves the clock, and runs the retries of that minute
            assert await t.sent("lines") == ["first", "second"]
            assert [record.offset for record in await t.records("lines")] == [0, 1]
            await greet.send("ann")
            assert await t.jobs(greet) == [{"name": "ann"}]

    - To test a handler that hangs until its `timeout_s`, use `app.send`, then `t.advance`.
    - Call the synchronous `TestClient` of a web application in a thread: `await asyncio.to_thread(client.post, …)`.
    - The rules of the cluster have their defaults. Set yours in the environment: `REDBROKER_MESSAGE_BYTES_MAX=10MB`.
    - Several apps share the schema registry, and the rules of the first. `send` and `sent` use the types of the first
      app that declares the topic.
    - Delayed jobs that are due at the same time run in any order, as on a server.
    """

    def __init__(self, hosts: list[Host], start: datetime | None = None, queues: Collection[str] | None = None) -> None:
        self._hosts = hosts
        self._host = hosts[0]
        self._sender = hosts[0].declared.sender
        self._queues = queues
        if len({each.connection.settings.key_prefix for each in hosts}) > 1:
            raise ValueError("These apps have different values of key_prefix, so they share no topic. Fix: use one.")
        if start is not None and start.tzinfo is None:
            raise ValueError(f"start = {start!r} has no time zone. Fix: app.test(start=datetime(…, tzinfo=UTC)).")
        self.clock = ManualClock() if start is None else ManualClock(round(start.timestamp() * 1000))
        self.failures: list[tuple[ConsumerRecord, Exception]] = []
        self._stack = contextlib.AsyncExitStack()

    @property
    def engine(self) -> Engine:
        """The engine in memory."""
        return on_redis(self._host.connection.engine)

    @property
    def schema_registry(self) -> Any:
        """The schema registry in memory: a `SchemaRegistryClient` of confluent-kafka."""
        return self._sender.schemas.registry.mock

    async def __aenter__(self) -> AppTest:
        connection = MemoryConnection(self.clock, self._host.connection.settings)
        new = partial(Instance, connection=connection, is_shared=True, only_queues=self._queues, failures=self.failures)
        async with contextlib.AsyncExitStack() as stack:
            await stack.enter_async_context(connection)
            self._server = connection.server
            for host in self._hosts:
                sender = host.declared.sender
                instance = new(host.declared)
                if host is self._host:
                    instance.on_prepared = self._restore()
                for owner, name in ((host, "under_test"), (sender, "clock"), (sender.schemas, "first")):
                    stack.callback(setattr, owner, name, getattr(owner, name))
                host.under_test = True
                sender.clock = self.clock
                sender.schemas.first = self._sender.schemas
                await host.start(instance)
                stack.push_async_callback(lambda of: of.instance.stop(), host)
                for each in instance.jobs:  # their tasks have not begun yet
                    each.first_job = connection.first_jobs[each.queue.name]
            self._stack = stack.pop_all()
        await self.settle()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._stack.aclose()

    def __enter__(self) -> BlockingAppTest:
        blocking = BlockingAppTest(self, self._runners)
        self._end = blocking._close
        return blocking

    def __exit__(self, *_: object) -> None:
        self._end()

    async def send(
        self, topic: str, value: Any, *, key: Any = None, headers: Any = (), timestamp_ms: int | None = None
    ) -> Sent:
        """Send a record, and return when the handlers of all subscriptions have finished.

        `timestamp_ms` is its time in ms since 1970. Default: the time of the test's clock. If the topic has no declared
        type, text is stored as other clients store it.
        """
        app = self._declaring(topic)
        await app.sender.schemas.register(topic)
        declared = app.topics.get(topic)
        if declared is not None and declared.is_untyped and type(value) is str and reads_as_text(value):
            key = declared.encode(key, None)[0]
            value = value.encode()
        else:
            key, value = app.to_bytes(topic, key, value)
        send = app.sender.app.send_bytes  # it works in any event loop
        sent: Sent = await send(topic, value, key=key, headers=headers, timestamp_ms=timestamp_ms)
        await self.settle()
        return sent

    async def advance(self, seconds: Duration) -> None:
        """Move the clock. Each retry and each time limit on the way happens at its own time.

        What can run now finishes first. A handler that still runs after `STEP_S` of real time does not hold the clock
        back.
        """
        ms = in_ms("seconds", seconds, most_ms=LONGEST_MS)
        await self._wait_until(self._all_submitted)
        step_s = await self._finish_step(STEP_S)
        end_ms = self.clock.now_ms() + ms
        while (due_ms := await self._next_due_ms()) is not None and due_ms < end_ms:
            self._move_clock(due_ms)
            step_s = await self._finish_step(step_s)
        self._move_clock(end_ms)
        await self.settle()

    async def records(self, topic: str) -> list[ConsumerRecord]:
        """Return all records of a topic, partition by partition, with the declared types."""
        found = self.engine.topics.get(topic)
        declared = self._declaring(topic).topics.get(topic)
        if found is None:
            return []
        raw = [record for number in range(found.partitions) for record in await self._partition(found, number)]
        if declared is None:
            return raw
        await declared.load_schemas(raw)
        return [declared.decode(record) for record in raw]

    async def sent(self, topic: str) -> list[Any]:
        """Return the values of all records of a topic."""
        return [record.value for record in await self.records(topic)]

    async def jobs(self, function: JobFunction[..., Any, Any]) -> list[dict[str, Any]]:
        """Return the arguments of all jobs of a function, by name: those in its queue, then the delayed ones."""
        topics = [topic for name in level_names(function.queue.name) if (topic := self.engine.topics.get(name))]
        partitions = [(topic, number) for topic in topics for number in range(topic.partitions)]
        values = [record.value for each in partitions for record in await self._partition(*each)]
        for topic, number in partitions:
            delayed = await self.engine.delayed.next(topic, number, ALL_JOBS)
            values += [record.value for each in delayed for record in iter_records(each.batch)]
        found = []
        for value in values:
            with contextlib.suppress(ValueError):  # a test may send what is no job
                if function_of(value) == function.name:
                    found.append(function.signature.decode(value))
        return found

    async def settle(self) -> None:
        """Wait until every record that is due is done. Raises what stopped the app, or TimeoutError after 10 s."""
        await self._wait_until(self._all_done)

    # --- inside --------------------------------------------------------------------------------------------------

    def _runners(self) -> list[Runner]:
        return [runner for each in self._hosts for runner in each.instance.runners]

    def _declaring(self, topic: str) -> Declarations:
        """Those of the first app that declares a topic."""
        return next((each for each in self._hosts if topic in each.declared.topics), self._host).declared

    def _restore(self) -> Callable[[], None]:
        """Begin with the topics and groups that the last test has created. Returns what keeps them for the next one."""
        host = self._host
        declared = self._host.declared
        call = self._server.command
        sizes = len(declared.subscriptions), len(declared.topology.nodes)
        key = host.connection.settings, self.clock.now_ms(), *declared.topics, sizes
        for each in host.test_data.get(key, ()):
            call("RESTORE", *each, "REPLACE")

        def keep() -> None:
            if key not in host.test_data:
                names = call("KEYS", "*")
                host.test_data = {key: [(each, max(0, call("PTTL", each)), call("DUMP", each)) for each in names]}

        return keep

    async def _finish_step(self, step_s: float) -> float:
        """Wait until all that is due is done, but at most for `step_s`. Returns how long the next step may take.

        There are at least `CHECKS_MIN` checks: on a busy machine, little happens within a short time.
        """
        end_s = time.monotonic() + step_s
        checks = 0
        with contextlib.suppress(TimeoutError):
            async with timeout(SETTLE_S):
                while not await self._all_done():
                    checks += 1
                    if checks >= CHECKS_MIN and time.monotonic() >= end_s:
                        return HANGING_STEP_S
                    await asyncio.sleep(POLL_S)
                return STEP_S
        return HANGING_STEP_S

    async def _next_due_ms(self) -> int | None:
        """When the next time limit, retry or job on the way is due."""
        found = [self.clock.next_due_ms]
        later = (self.clock.now_ms() + 1, APPENDED - 1, "WITHSCORES", "LIMIT", 0, 1)
        for topic in self.engine.topics.all().values():
            for number in range(topic.partitions):
                key = self.engine.log.partitions.get(topic, number).keys.delayed
                found += map(int, self._server.command("ZRANGEBYSCORE", key, *later)[1:])
        found += [await each.next_due_ms() for each in self._runners()]
        return min((each for each in found if each is not None and each > self.clock.now_ms()), default=None)

    def _move_clock(self, now_ms: int) -> None:
        self.clock.advance((now_ms - self.clock.now_ms()) / 1000)
        notifications = self.engine.notifications
        assert isinstance(notifications, MemoryNotifications)
        notifications.moved_clock()

    async def _wait_until(self, reached: Callable[[], Awaitable[bool]], timeout_s: float = SETTLE_S) -> None:
        try:
            async with timeout(timeout_s):
                while not await reached():  # noqa: ASYNC110
                    await asyncio.sleep(POLL_S)
        except TimeoutError:
            health = ", ".join(str(each.instance.health()) for each in self._hosts)
            raise TimeoutError(
                f"Handlers still run after {timeout_s} s: {health}. To test a handler that hangs,"
                " send with `app.send`, then move the clock with `advance`."
            ) from None

    async def _all_done(self) -> bool:
        """Whether subscriptions, queues and streams have handled all records that are due.

        One of them may send records to another that was checked before. Then the check does not count.
        """
        before = self._server.appended
        return await self._all(lambda each: each.is_settled()) and before == self._server.appended

    async def _all_submitted(self) -> bool:
        """Whether all handlers that are due have begun, or wait for others."""
        return await self._all(lambda each: each.has_started_all())

    async def _all(self, check: Callable[[Runner], Awaitable[bool]]) -> bool:
        """Whether all runners pass. The check awaits, so it counts only if no record has begun or ended meanwhile."""
        before = self._activity()
        runners = self._runners()
        return all([await check(each) for each in runners]) and before == self._activity()

    def _activity(self) -> list[object]:
        """See `Runner.activity`. Raises what stopped the app."""
        activity = [each.activity() for each in self._runners()]
        for host in self._hosts:
            host.instance.supervisor.check()
        return activity

    async def _partition(self, topic: Topic, number: int) -> list[ConsumerRecord]:
        [bounds] = await self.engine.log.bounds([(topic, number)])
        if isinstance(bounds, KafkaError):
            raise bounds
        read = Read(topic, number, bounds.log_start_offset, ALL_BYTES, committed=True)
        [result] = await self.engine.log.read([read], max_bytes=ALL_BYTES)
        if isinstance(result, KafkaError):
            raise result
        return [
            ConsumerRecord(
                topic.name,
                number,
                stored.base_offset + record.offset,
                record.timestamp,
                record.key,
                record.value,
                record.headers,
                stored.leader_epoch,
            )
            for stored in hide_aborted(result.batches, result.aborted)
            if not read_header(stored.batch).control
            for record in iter_records(stored.batch)
        ]
