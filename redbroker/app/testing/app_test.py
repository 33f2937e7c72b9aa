"""Runs an app without a server: producer, consumers and groups are the real ones, only Redis is replaced by fakeredis.

    async with app.test() as t:
        await t.send("orders", Order(id=1), key="42")      # returns when the handlers have finished
        assert await t.sent("invoices") == [Invoice(1)]
        await t.advance(30)                                # also runs the retries of these 30 seconds

The clock moves only with `advance`. Methods raise what stops the app. A failure that the test has not looked at is
raised at the end of the block.
"""

import asyncio
import contextlib
import re
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from datetime import datetime
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

from redbroker.app.hosting.instance import Instance
from redbroker.app.noted_failures import NotedFailures
from redbroker.app.testing.blocking_test import BlockingAppTest
from redbroker.app.testing.failure_check import check_end, check_repeats
from redbroker.app.testing.running_clock import keep_loop_clock_running
from redbroker.app.topics.declared import TopicOf, get_topic_name
from redbroker.app.wiring.connection import Connection
from redbroker.app.wiring.jobs import list_test_jobs
from redbroker.base.durations import TIMEDELTA_MS_MAX, Duration, to_ms
from redbroker.base.errors import KafkaError
from redbroker.client.clock import ManualClock
from redbroker.client.consumer.aborted import hide_aborted
from redbroker.client.types import ConsumerRecord, Sent
from redbroker.client.values.any_value import is_read_as_string
from redbroker.engine import Engine
from redbroker.engine.interface import require_redis
from redbroker.engine.log.log import Read
from redbroker.engine.memory.storage import MemoryNotifications, MemoryStorage
from redbroker.engine.shares.delayed import APPENDED
from redbroker.settings.config import Settings
from redbroker.wire.records import iter_records, read_header

if TYPE_CHECKING:
    from redbroker.app.calls.runner import Runner
    from redbroker.app.declarations.declarations import Declarations
    from redbroker.app.hosting.host import Host
    from redbroker.app.wiring.jobs import FunctionQueue, JobFunction
    from redbroker.engine.metadata.topic import Topic


SETTLE_S = 10.0
STEP_S = 1.0
"""Real time that `advance` waits for handlers before it moves the clock to the next retry or time limit."""
HANGING_STEP_S = 0.02
"""Real time that `advance` waits for handlers, instead of `STEP_S`, after a step in which they did not finish."""
BACKLOG_BATCH_S = 0.05
"""Real time that the end of a backlog may take for each of its batches, on top of `SETTLE_S`."""
BACKLOG_FETCH_BYTES = 300
"""A fetch has only a few records. So a backlog of a test needs many fetches, as a real one does."""
CHECKS_MIN = 25
POLL_S = 0.002
PARK_MS = 30 * 86_400_000
"""The clock stops whenever a parked job is due. No test needs that: its app knows the limit, and wakes the job."""
ALL_BYTES = 1 << 30
JOBS_KEY = re.compile(rb"\{(.+):\d+\}:(log|delayed|schedule_times|set_times)$")
REQUESTS_KEY = re.compile(rb"\{r:requests:(.+)\}:line$")


class MemoryConnection(Connection):
    """A connection whose engine stores everything in this process. It has the app's settings and the test's clock."""

    _is_on_map = False
    refuses_lossy_storage = False  # a test must not count as a start with the app's address

    def __init__(self, clock: ManualClock, settings: Settings) -> None:
        super().__init__("embedded:")
        self.settings = settings.model_copy(update={"replicas": None, "min_insync_replicas": None})
        self.clock = clock
        self.first_jobs = defaultdict[str, asyncio.Event](asyncio.Event)  # by queue: it has a job or a schedule
        self._session_keys: set[bytes] = set()  # each has the ends of the sessions of one group

    async def __aenter__(self) -> Self:
        context = Engine.in_memory(self.settings, self._extensions, self.clock.now_ms)
        self._engine = await context.__aenter__()
        assert isinstance(self._engine.storage, MemoryStorage)
        self._engine.shares.park_ms = PARK_MS
        self.server = self._engine.storage.server
        self._context = context
        self.server.on_entry_added = self._on_key_added
        return self

    def extend_sessions(self, duration_ms: int) -> None:
        """Let the sessions of all group members end later by this time.

        Sessions end by the test's clock, but heartbeats come in real time. So a move of the clock must not count.
        """
        for key in tuple(self._session_keys):
            for member_id in self.server.command("ZRANGE", key, 0, -1):
                self.server.command("ZINCRBY", key, duration_ms, member_id)

    def _on_key_added(self, key: bytes) -> None:
        """Wake the runner of a queue if this Redis key, which has got an entry, holds its jobs, requests or schedules.

        In a test, the runner of a queue begins only when its event in `first_jobs` is set. The keys of
        sessions are noted for `extend_sessions`.
        """
        if key.endswith(b":beats"):
            self._session_keys.add(key)
        elif match := JOBS_KEY.search(key) or REQUESTS_KEY.search(key):
            topic = match[1]
            without_priority, _, _ = topic.rpartition(b".")  # the topic can be `<queue>.high` or `<queue>.low`
            for name in (topic, without_priority):
                self.first_jobs[name.decode()].set()


class AppTest:
    """Runs an app in memory, and lets a test send records, move the clock, and look at the results.

    It is the `t` of `async with app.test() as t`. If a handler, job or stream fails, the end of the block raises its
    exception, unless the test has read `t.failures` since, or the dead letter, or the error of the job or request.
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
            async with t.backlog():  # the app reads these records only at the end of the block
                await t.send("lines", "third")

    - To test a handler that hangs until its `timeout_s`, use `app.send`, then `t.advance`.
    - Call the synchronous `TestClient` of a web application in a thread: `await asyncio.to_thread(client.post, …)`.
    - The rules of the cluster have their defaults. Set yours in the environment: `REDBROKER_MESSAGE_BYTES_MAX=10MB`.
    - Several apps share the schema registry, and the rules of the first. For a name, `send` and `sent` use the types of
      the first app that declares the topic.
    - Up to 200 delayed jobs of a partition that are due at the same time keep their order, as on a server.
    """

    def __init__(self, hosts: list[Host], start: datetime | None = None, queues: Collection[str] | None = None) -> None:
        self._hosts = hosts
        self._host = hosts[0]
        self._sender = hosts[0].declared.sender
        self._queues = queues
        if len({host.connection.settings.key_prefix for host in hosts}) > 1:
            raise ValueError("These apps have different values of key_prefix, so they share no topic. Fix: use one.")
        if start is not None and start.tzinfo is None:
            raise ValueError(f"start = {start!r} has no time zone. Fix: app.test(start=datetime(…, tzinfo=UTC)).")
        self.clock = ManualClock() if start is None else ManualClock(round(start.timestamp() * 1000))
        self._failures = NotedFailures()
        self._stack = contextlib.AsyncExitStack()
        self._is_in_backlog = False

    @property
    def failures(self) -> list[tuple[ConsumerRecord, Exception]]:
        """Each failed attempt so far, as its record and its exception. Once read, these do not fail the test."""
        return self._failures.see_all()

    @property
    def engine(self) -> Engine:
        """The engine in memory."""
        return require_redis(self._host.connection.engine)

    @property
    def schema_registry(self) -> Any:
        """The schema registry in memory: a `SchemaRegistryClient` of confluent-kafka."""
        return self._sender.schemas.registry.mock

    async def __aenter__(self) -> AppTest:
        connection = MemoryConnection(self.clock, self._host.connection.settings)
        async with contextlib.AsyncExitStack() as stack:
            stack.enter_context(keep_loop_clock_running())
            await stack.enter_async_context(connection)
            self._connection = connection
            self._server = connection.server
            self._first_jobs = connection.first_jobs
            for host in self._hosts:
                await self._start_app(host, connection, stack)
            self._stack = stack.pop_all()
        await self.settle()
        return self

    async def __aexit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        __tracebackhide__ = True  # for pytest
        await self._stop()
        check_end(self._failures, error)

    def __enter__(self) -> BlockingAppTest:
        blocking = BlockingAppTest(self, self._runners, [host.declared.sender.calls for host in self._hosts])
        self._close_blocking_test = blocking._close
        return blocking

    def __exit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        __tracebackhide__ = True
        self._close_blocking_test()
        check_end(self._failures, error)

    async def send[K, V](
        self,
        topic: str | TopicOf[K, V],
        value: V | None,
        *,
        key: K | None = None,
        headers: Any = (),
        timestamp_ms: int | None = None,
        delay: Duration | None = None,
        at: datetime | None = None,
    ) -> Sent:
        """Send a record, and return when all handlers, jobs and streams have finished what is due.

        await t.send("orders", Order(id=1), key="42")

        `topic` is a topic of an app in the test, or a name. With a topic, type checkers report a wrong key or value.

        `timestamp_ms` is its time in ms since 1970. Default: the time of the test's clock. If the topic has no declared
        type, a string is stored as other clients store it. With `delay` or `at`, it waits for `advance`.

        Raises `SerializationError` if key or value does not have its type, the error that has stopped the app if there
        is one, and TimeoutError if handlers still run after 10 s.
        """
        name, declarations = self._find_declarations(topic)
        await declarations.sender.schemas.register(name)
        typed_topic = declarations.topics.get(name)
        # For a topic without a declared type, store a string as plain UTF-8 rather than as JSON, if it is read back so.
        if typed_topic is not None and typed_topic.is_untyped and type(value) is str and is_read_as_string(value):
            key_bytes, _ = typed_topic.encode(key, value=None)
            value_bytes: bytes | None = value.encode()
        else:
            key_bytes, value_bytes = declarations.to_bytes(name, key, value)
        send_bytes = declarations.sender.app.send_bytes  # it works in any event loop
        sent: Sent = await send_bytes(
            name, value_bytes, key=key_bytes, headers=headers, timestamp_ms=timestamp_ms, delay=delay, at=at
        )
        await self.settle()
        return sent

    async def advance(self, seconds: Duration) -> None:
        """Move the test's clock forward. Each retry, delayed event or job, and time limit happens at its own time.

        await t.advance("5m")

        What can run now finishes first. A handler that still runs after 1 s of real time does not hold the clock back.
        Raises the error that has stopped the app, or TimeoutError if handlers still run 10 s after the last step. If a
        record has failed 1,000 times and the test has not looked at that, raises its exception at once.
        """
        duration_ms = to_ms("seconds", seconds, max_ms=TIMEDELTA_MS_MAX)
        await self._wait_until(self._all_submitted)
        step_s = await self._finish_step(STEP_S)
        end_ms = self.clock.now_ms() + duration_ms
        while True:
            due_ms = await self._next_due_ms()
            if due_ms is None or due_ms >= end_ms:
                break
            self._move_clock(due_ms)
            step_s = await self._finish_step(step_s)
        self._move_clock(end_ms)
        await self.settle()

    async def records(self, topic: str | TopicOf[Any, Any]) -> list[ConsumerRecord]:
        """Return all records of a topic, partition by partition, with the declared types. An unknown topic has none.

        A delayed event is among them from the time at which it is due.

        Raises `DeserializationError` if a record does not have these types.
        """
        name, declarations = self._find_declarations(topic)
        stored_topic = self.engine.topics.get(name)
        typed_topic = declarations.topics.get(name)
        if stored_topic is None:
            return []
        await self.engine.movers.deliver_due()
        records: list[ConsumerRecord] = []
        for partition in range(stored_topic.partitions):
            records += await self._read_partition(stored_topic, partition)
        self._failures.see_dead_letters(records)
        if typed_topic is None:
            return records
        await typed_topic.load_schemas(records)
        return [typed_topic.decode(record) for record in records]

    async def sent(self, topic: str | TopicOf[Any, Any]) -> list[Any]:
        """Return the values of all records of a topic, partition by partition, with the declared type.

        assert await t.sent("invoices") == [Invoice(order=1)]

        A delayed event is among them from the time at which it is due.

        Raises `DeserializationError` if a record does not have the declared types.
        """
        records = await self.records(topic)
        return [record.value for record in records]

    async def jobs(
        self, function: "JobFunction[..., Any, Any]", *, queue: "str | FunctionQueue | None" = None
    ) -> list[dict[str, Any]]:
        """Return the arguments of all jobs of a function, by name: first those in its queue, then the delayed ones.

            assert await t.jobs(resize) == [{"image": 7}]

        For the jobs that were sent to another queue with `options(queue=…)`, pass that `queue`.
        """
        return await list_test_jobs(function, queue, self.engine, self._read_partition)

    async def settle(self) -> None:
        """Wait until every record that is due is done. Raises what stopped the app, or TimeoutError after 10 s."""
        await self._wait_until(self._all_done)

    @contextlib.asynccontextmanager
    async def backlog(self) -> AsyncIterator[None]:
        """Stop all handlers, jobs and streams during the block. At its end, start them, and wait until they catch up.

            async with t.backlog():
                await t.send("orders", Order(id=1), key="42")  # is only stored
                await t.send("orders", None, key="42")

        The app then finds all records at once, as after a deploy. Streams read them in many small fetches, unless the
        app sets `max_partition_fetch_bytes`. Within the block, `advance` only moves the clock.

        Raises the error that has stopped the app, TimeoutError if it does not catch up, and RuntimeError within another
        backlog.
        """
        if self._is_in_backlog:
            raise RuntimeError("The test is in a backlog already. Fix: end that block first.")
        await self.settle()
        for host in self._hosts:
            await host.instance.stop_runners()
        self._is_in_backlog = True
        appended_before = self._server.appended_count
        try:
            yield
        finally:
            self._is_in_backlog = False
            for host in self._hosts:
                host.instance.stream_defaults = {"max_partition_fetch_bytes": BACKLOG_FETCH_BYTES}
                host.instance.start_runners()
                self._defer_queues(host.instance)
        batch_count = self._server.appended_count - appended_before
        await self._wait_until(self._all_done, timeout_s=SETTLE_S + batch_count * BACKLOG_BATCH_S)

    # --- inside --------------------------------------------------------------------------------------------------

    async def _start_app(self, host: Host, connection: MemoryConnection, stack: contextlib.AsyncExitStack) -> None:
        """Start one app with the test's storage, clock and schema registry. `stack` gets what stops and resets it."""
        sender = host.declared.sender
        instance = Instance(
            host.declared, connection, is_shared=True, only_queues=self._queues, failures=self._failures
        )
        if host is self._host:
            # This restores the topics of the previous test now. The result saves them for the next one.
            instance.on_prepared = self._restore_snapshot()
        # At the end of the test, restore the attributes that the next lines replace.
        for owner, attribute in ((host, "under_test"), (sender, "clock"), (sender.schemas, "registry_owner")):
            stack.callback(setattr, owner, attribute, getattr(owner, attribute))
        host.under_test = True
        sender.clock = self.clock
        sender.schemas.registry_owner = self._sender.schemas
        await host.start(instance)
        stack.push_async_callback(lambda: host.instance.stop())  # a fork may replace the instance until then
        self._defer_queues(instance)

    async def _stop(self) -> None:
        """Stop all apps, and reset what the test has changed in them."""
        for host in self._hosts:
            if host.declared.outbox is not None:
                host.declared.outbox._find_lost_events()
        await self._stack.aclose()

    def _defer_queues(self, instance: Instance) -> None:
        """Let the runner of each queue begin only when the queue has a job. Call it before their tasks have begun."""
        for runner in instance.runners:
            runner.defer_start(self._first_jobs)

    def _runners(self) -> list[Runner]:
        """Return the runners of all apps in the test."""
        runners: list[Runner] = []
        for host in self._hosts:
            runners += host.instance.runners
        return runners

    def _find_declarations(self, topic: str | TopicOf[Any, Any]) -> tuple[str, Declarations]:
        """Return the name of a topic, and the declarations of its app. Raises ValueError if that is not in the test.

        For a name, they are those of the first app that declares it, or of the first app if none does.
        """
        name = get_topic_name(topic, *(host.declared.sender.app for host in self._hosts))
        for host in self._hosts:
            declared_topic = host.declared.topics.get(name)
            if declared_topic is not None and (isinstance(topic, str) or declared_topic is topic):
                return name, host.declared
        return name, self._host.declared

    def _restore_snapshot(self) -> Callable[[], None]:
        """Restore the Redis keys that the start of the previous test has created, if the app is unchanged since.

        That is faster than creating the topics and groups again. Return a function to call once they exist: it saves
        the keys for the next test, unless they are saved already.
        """
        host = self._host
        declared = host.declared
        run_command = self._server.command
        node_count = 0 if declared.streams is None else declared.streams.node_count
        declaration_counts = len(declared.subscriptions), node_count
        fingerprint = host.connection.settings, self.clock.now_ms(), *declared.topics, declaration_counts
        for key, ttl_ms, dump in host.test_snapshots.get(fingerprint, ()):
            run_command("RESTORE", key, ttl_ms, dump, "REPLACE")

        def take_snapshot() -> None:
            if fingerprint in host.test_snapshots:
                return
            snapshot = []
            for key in run_command("KEYS", "*"):
                ttl_ms = max(0, run_command("PTTL", key))  # for RESTORE, 0 means that it does not expire
                snapshot.append((key, ttl_ms, run_command("DUMP", key)))
            host.test_snapshots = {fingerprint: snapshot}

        return take_snapshot

    async def _finish_step(self, step_s: float) -> float:
        """Wait up to `step_s` of real time until all due work is done. Return the time limit for the next step.

        The next limit is `STEP_S` if the work has finished. Otherwise a handler seems to hang, and it is the much
        shorter `HANGING_STEP_S`. It gives up only after `CHECKS_MIN` checks, because little happens within `step_s` on
        a busy machine. The wait begins again with each commit of a stream task, because such streams do not hang.
        """
        now_s = asyncio.get_running_loop().time
        end_s = now_s() + step_s
        checks = 0
        commit_count = self._count_stream_commits()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SETTLE_S):
                while not await self._all_done():
                    if commit_count != self._count_stream_commits():
                        commit_count = self._count_stream_commits()
                        end_s = now_s() + step_s
                        checks = 0
                    checks += 1
                    if checks >= CHECKS_MIN and now_s() >= end_s:
                        return HANGING_STEP_S
                    await asyncio.sleep(POLL_S)
                return STEP_S
        return HANGING_STEP_S

    def _count_stream_commits(self) -> int:
        """Return how many commits the stream tasks of all apps have stored."""
        return sum(runner.commit_count for runner in self._runners())

    async def _next_due_ms(self) -> int | None:
        """Return the next future time at which a time limit, retry, delayed event or job is due, or None."""
        due_times = [self.clock.next_due_ms]
        # Arguments for ZRANGEBYSCORE. Scores from `APPENDED` on are not due times: they mark jobs that are in the log
        # already.
        first_future_job = (self.clock.now_ms() + 1, APPENDED - 1, "WITHSCORES", "LIMIT", 0, 1)
        for topic in self.engine.topics.all().values():
            for partition in range(topic.partitions):
                key = self.engine.log.partitions.get(topic, partition).keys.delayed
                if job_and_score := self._server.command("ZRANGEBYSCORE", key, *first_future_job):
                    due_times.append(int(job_and_score[1]))  # the score is its due time
        for runner in self._runners():
            due_times.append(await runner.find_next_due_ms())  # noqa: PERF401
        future_times = [due_ms for due_ms in due_times if due_ms is not None and due_ms > self.clock.now_ms()]
        return min(future_times, default=None)

    def _move_clock(self, now_ms: int) -> None:
        """Set the test's clock to `now_ms`, and notify the storage, so that waits for that time end."""
        duration_ms = now_ms - self.clock.now_ms()
        self._connection.extend_sessions(duration_ms)
        self.clock.advance(duration_ms / 1000)
        notifications = self.engine.notifications
        assert isinstance(notifications, MemoryNotifications)
        notifications.wake_after_clock_change()

    async def _wait_until(self, condition: Callable[[], Awaitable[bool]], timeout_s: float = SETTLE_S) -> None:
        """Poll until `condition()` is true. After `timeout_s`, raise a TimeoutError with the health of the apps."""
        try:
            async with asyncio.timeout(timeout_s):
                while not await condition():  # noqa: ASYNC110
                    await asyncio.sleep(POLL_S)
        except TimeoutError:
            health = ", ".join(str(host.instance.health()) for host in self._hosts)
            raise TimeoutError(
                f"Handlers still run after {round(timeout_s, 2)} s: {health}. To test a handler that hangs,"
                " send with `app.send`, then move the clock with `advance`."
            ) from None

    async def _all_done(self) -> bool:
        """Return whether subscriptions, queues and streams have handled all records that are due.

        Delayed events that are due are appended first, also to topics without a handler.

        Return False if a record was appended during the check: it may be meant for a runner that was checked before.
        """
        check_repeats(self._failures)
        if any(host.calls.pending.in_background for host in self._hosts):  # sends without `await`
            return False
        await self.engine.movers.deliver_due()
        appended_before = self._server.appended_count
        return (
            await self._check_all_runners(lambda runner: runner.is_settled())
            and appended_before == self._server.appended_count
        )

    async def _all_submitted(self) -> bool:
        """Return whether all handlers that are due have begun, or wait for others."""
        return await self._check_all_runners(lambda runner: runner.has_started_all())

    async def _check_all_runners(self, check: Callable[[Runner], Awaitable[bool]]) -> bool:
        """Return whether `check` is true for all runners, and no record has begun or ended during the checks.

        The runners keep working while a check awaits. If they made progress, the earlier results may be out of date.
        """
        activity_before = self._collect_activity()
        all_pass = True
        for runner in self._runners():
            if not await check(runner):  # check the others, too: the relay of an outbox sends during its check
                all_pass = False
        return all_pass and activity_before == self._collect_activity()

    def _collect_activity(self) -> list[object]:
        """Return a value for each runner that changes whenever a record begins or ends. Raises what stopped the app."""
        activity = [runner.get_activity_marker() for runner in self._runners()]
        for host in self._hosts:
            host.instance.supervisor.raise_if_failed()
        return activity

    async def _read_partition(self, topic: Topic, partition: int) -> list[ConsumerRecord]:
        """Return all records of a partition as bytes, without those of aborted or open transactions."""
        [bounds] = await self.engine.log.bounds([(topic, partition)])
        if isinstance(bounds, KafkaError):
            raise bounds
        read = Read(topic, partition, bounds.log_start_offset, ALL_BYTES, committed=True)
        [result] = await self.engine.log.read([read], max_bytes=ALL_BYTES)
        if isinstance(result, KafkaError):
            raise result
        records = []
        for stored in hide_aborted(result.batches, result.aborted):
            if read_header(stored.batch).control:  # the marker of a transaction
                continue
            records += [
                ConsumerRecord(
                    topic=topic.name,
                    partition=partition,
                    offset=stored.base_offset + record.offset,
                    timestamp_ms=record.timestamp,
                    key=record.key,
                    value=record.value,
                    headers=record.headers,
                    leader_epoch=stored.leader_epoch,
                )
                for record in iter_records(stored.batch)
            ]
        return records
