"""The inbox: a handler records in its own transaction what it has handled. `app.inbox(…)` returns it."""

import functools
import hashlib
import logging
import secrets
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import TYPE_CHECKING, Any, overload

from redbroker.app.calls.context import Context
from redbroker.app.handlers.batch_context import BatchRecord
from redbroker.app.sending.forwarded_ids import HEADER
from redbroker.app.sending.handler_call import CURRENT_CALL, HandlerCall
from redbroker.base.durations import TIMEDELTA_MS_MAX, Duration, to_ms
from redbroker.base.resent_header import read_original_position
from redbroker.client.failure_headers import find_earlier_attempts, format_origin, parse_origin, read_rerun_id
from redbroker.features.jobs.app.job import Job
from redbroker.features.jobs.rules.records import read_lasting_id
from redbroker.features.outbox.connection import SqlConnection
from redbroker.features.outbox.database import AsyncTransaction
from redbroker.features.outbox.database_probe import add_database
from redbroker.features.outbox.handler_transaction import TransactionalHandler
from redbroker.features.outbox.inbox_marks import CURRENT_USER_ROWS, ID_LENGTH, Mark, insert_marks, is_marked
from redbroker.features.outbox.libraries import create_database
from redbroker.features.outbox.lost_events import report_late_send
from redbroker.features.outbox.send_ids import SendIds
from redbroker.features.outbox.transaction_sends import MarkedByUser, check_outbox
from redbroker.wire.schema_ids import read_id_prefix

if TYPE_CHECKING:
    from redbroker.app.declarations.declarations import Declarations
    from redbroker.app.handlers.subscription import Subscription
    from redbroker.app.wiring.connection import Connection
    from redbroker.client.connection import Connection as ClientConnection
    from redbroker.client.consumer.consumer import Consumer
    from redbroker.client.types import ConsumerRecord
    from redbroker.features.jobs.app.worker import Target
    from redbroker.features.jobs.storage.store import QueueStore
    from redbroker.features.outbox.group_watch import GroupWatch
    from redbroker.features.outbox.inbox_groups import InboxGroups
    from redbroker.features.outbox.queue_watch import QueueWatch

log = logging.getLogger(__name__)


class Inbox:
    """Records in your database which events and jobs were handled, so that a repeated one has no effect there.

    `app.inbox(…)` returns it. See docs/guides/inbox.md.
    """

    def __init__(self, declared: Declarations, database: Any, keep: Duration, replay: str | None = None) -> None:
        declared.check_not_running("an inbox", "declare it")
        if replay is not None and not (isinstance(replay, str) and replay):
            raise ValueError(f'replay = {replay!r} is wrong: it is a name, as in replay="tax-fix".')
        self._replay = replay
        self._logged_messages: set[str] = set()
        self._database = create_database(database)
        self._keep_ms = to_ms("keep", keep, min_ms=1_000, max_ms=TIMEDELTA_MS_MAX)
        self._declared = declared
        self._groups: InboxGroups | None = None
        declared.inboxes.append(self)
        add_database(declared, self._database)

    @overload
    def is_new(self, db: AsyncTransaction, of: Context | BatchRecord | Job, /) -> Awaitable[bool]: ...
    @overload
    def is_new(self, db: Any, of: Context | BatchRecord | Job, /) -> bool: ...
    def is_new(self, db: Any, of: Context | BatchRecord | Job, /) -> Any:
        """Record in a transaction that this group handles an event. Return False if that is recorded already.

        if inbox.is_new(session, ctx):
            session.add(invoice)

        db   a session or connection of SQLAlchemy, or Django's `connection`. If it is async, await the result
        of   the handler's `Context`, one of `ctx.records` of a batch, or the `Job`

        If another open transaction has recorded the same event, the call waits for its end.

        In a batch, prefer the option `inbox`. If a record fails while its row is in an open transaction, `with record:`
        and `record.fail` raise the error, to roll that back. For later records of its key in that call, this returns
        False and records nothing: they run again after it.

        Send with `outbox.add` in the same transaction. A send after its commit can be lost, because a repeated event
        is skipped. So it fails `app.test()`, and is on the list of problems.

        Raises TypeError if an argument has the wrong type, and ValueError if `db` belongs to another database. Raises
        RuntimeError if it is not in a transaction, or if the handler has `to` or `exactly_once`.
        """
        if _has_option_inbox(of):
            raise RuntimeError("The option inbox= has recorded this event already. Fix: remove the call of is_new.")
        self._note_caller(of)
        result: Any
        if isinstance(of, BatchRecord) and of._put_off_behind_failure():
            result = self._database.call_in_transaction(db, lambda _: False)
        else:
            result = self._mark_for_user(db, of)
        return result if isinstance(result, bool) else PendingResult(result)

    def _check_subscription(self, app: Any, to: str | None) -> None:
        """Raise ValueError if this inbox belongs to another app, or if there is no outbox for the results for `to`."""
        if app is not self._declared.sender.app:
            raise ValueError("The inbox belongs to another app. Fix: declare one with this app's inbox(…).")
        if to is not None:
            check_outbox(self._declared, self._database)

    def _wrap_handler(
        self, function: Callable[..., Any], to: str | None, *, is_batch: bool = False
    ) -> Callable[..., Any]:
        """Return a handler that calls `function` in a transaction. Raises TypeError if it does not fit the database."""
        from redbroker.features.outbox.batch_transaction import TransactionalBatchHandler  # a sender needs none

        handler_class = TransactionalBatchHandler if is_batch else TransactionalHandler
        return handler_class(function, self._declared, self._database, inbox=self, to=to).build_function()

    def _watch_database(
        self, subscription: Subscription, connection: ClientConnection, consumer: Consumer
    ) -> GroupWatch:
        """Return what ties the commits of a new runner to this database."""
        return self._find_groups(connection).create_watch(subscription, consumer)

    def _watch_queue(self, queue: str, connection: ClientConnection, store: QueueStore) -> QueueWatch:
        """Return what notices for a new runner that this database lacks finished jobs."""

        def make_row_id(record: ConsumerRecord) -> str:
            return self._make_mark(Job(record, attempt=1)).row_id

        return self._find_groups(connection).create_queue_watch(queue, store, make_row_id)

    def _find_groups(self, connection: ClientConnection) -> InboxGroups:
        """Return what the runners of this inbox share on a connection. The first call creates it."""
        from redbroker.features.outbox.inbox_groups import InboxGroups  # a process that only sends needs none

        if self._groups is None or self._groups.engine is not connection.engine:
            self._groups = InboxGroups(self._declared, connection, self._database, self._keep_ms)
        return self._groups

    def _wrap_job(self, target: Target) -> Callable[..., Any]:
        """Return a function that runs a job in a transaction. Raises TypeError if it does not fit the database."""
        from redbroker.features.outbox.job_transaction import wrap_job  # an app without queues needs none of this

        return wrap_job(target, self._declared, self._database, inbox=self)

    def _forget_inherited_connections(self) -> None:
        """Make a child process open its own connections."""
        self._database.forget_inherited_connections()

    async def _knows(self, job: Job) -> bool:
        """Return whether a transaction of the option `inbox` has committed a job. Raises the errors of the driver."""
        return await is_marked(self._database, self._make_mark(job))

    def _mark_for_user(self, db: Any, event: Context | BatchRecord | Job) -> Any:
        """Mark an event in the user's transaction. Return whether it is new, or a coroutine if `db` is async."""
        mark = self._make_mark(event)
        if isinstance(event, Job):  # with the row for its position, a process of 0.12.0 recognises it, too
            mark = mark._replace(reserved_ids=mark.earlier_ids)
        call = CURRENT_CALL.get()
        user_rows = CURRENT_USER_ROWS.get()

        def insert(connection: SqlConnection) -> bool:
            is_new = bool(insert_marks(self._database.schema, connection, [mark], self._keep_ms, is_shared=False))
            has_row = is_new or not mark.earlier_ids  # with earlier ids, it is unknown which row the inbox has
            if user_rows is not None and has_row and not self._database.schema.known_layout.has_tenant_tables:
                user_rows.append(mark.row_id)
            if not is_new:
                self._count_skip(event, call, calls_is_new=True)
            elif call is not None:
                watch_sends = functools.partial(self._watch_sends, call, event)
                marked = MarkedByUser(self._create_send_ids([mark]), watch_sends)
                connection.call_at_commit(marked)
                if isinstance(event, BatchRecord):
                    event._is_mark_pending = lambda: marked in connection.list_commit_callbacks()
            return is_new

        return self._database.call_in_transaction(db, insert)

    def _make_mark(self, event: Context | BatchRecord | Job) -> Mark:
        """Return the ids of the rows by which this inbox knows an event."""
        lasting_id = read_lasting_id(event.record) if isinstance(event, Job) else None
        identity = _identify(event, self._declared, lasting_id=lasting_id)
        row_id = self._make_row_id(identity)
        usual_id = row_id if self._replay is None else _hash(identity)
        earlier_ids, reserved_ids = self._make_earlier_row_ids(event)
        if lasting_id is not None:
            # 0.12.0 has marked it by its position. If Redis goes back, an equal job can get that, so it is only read.
            position_id = self._make_row_id(_identify(event, self._declared))
            if position_id != row_id:  # a job from the outbox has always been known by its id
                earlier_ids = [position_id]
        return Mark(event, row_id, usual_id, earlier_ids, reserved_ids)

    def _make_row_id(self, identity: bytes) -> str:
        """Return the id of the row that decides whether an event is new. A replay has rows of its own."""
        return _hash(identity if self._replay is None else identity + self._replay.encode())

    def _create_send_ids(self, marks: Sequence[Mark]) -> SendIds:
        """Return what makes the ids for the sends of a transaction in which these marks are new."""
        marks_by_event = {id(mark.event): mark for mark in marks}
        events = [mark.event for mark in marks]
        return SendIds(events, lambda event: self._make_first_row_id(marks_by_event[id(event)]))

    def _make_first_row_id(self, mark: Mark) -> str:
        """Return the id of an event's row under the first name of its group."""
        event = mark.event
        if isinstance(event, Job):
            return mark.row_id
        group = _get_group(event)
        for subscription in self._declared.subscriptions:
            is_its_reader = (subscription.topic.name, subscription.group) == (event._topic, group)
            if is_its_reader and subscription.first_group != group:
                return self._make_row_id(_identify(event, self._declared, earlier_group=subscription.first_group))
        return mark.row_id

    def _make_earlier_row_ids(self, event: Context | BatchRecord | Job) -> tuple[list[str], list[str]]:
        """Return the ids of an event's row under the earlier names of its group: all, and that of a reserved name."""
        if isinstance(event, Job):
            return [], []
        ids_by_name: dict[str, str] = {}
        reserved_name = None
        for subscription in self._declared.subscriptions:
            if (subscription.topic.name, subscription.group) == (event._topic, _get_group(event)):
                reserved_name = subscription.reserved_group
                for name in subscription.earlier_groups:
                    ids_by_name[name] = self._make_row_id(_identify(event, self._declared, earlier_group=name))
        reserved_ids = [row_id for name, row_id in ids_by_name.items() if name == reserved_name]
        return list(ids_by_name.values()), reserved_ids

    def _count_skip(self, event: Context | BatchRecord | Job, call: HandlerCall | None, *, calls_is_new: bool) -> None:
        """Count a repeated event for the subscription or queue that runs, and log the first one.

        Warn of each skip that may lose an effect.
        """
        if call is not None and call.counts is not None:
            call.counts.inbox_skipped += 1
        warning = _describe_doubtful_skip(event, calls_is_new=calls_is_new)
        if warning is not None:
            log.warning("%s", warning)
            return
        self._log_once(
            logging.INFO,
            f"{_describe_reader(event)} has got an event again, and its inbox skips it. Such events are counted as"
            ' inbox_skipped. To handle them again on purpose, use app.inbox(…, replay="a name").',
        )

    def _note_caller(self, event: Context | BatchRecord | Job) -> None:
        """Note that a handler calls `is_new`. Raise RuntimeError if its results are stored only after its commit."""
        if not isinstance(event, Context | BatchRecord):
            return
        topic_and_group = (event._topic, _get_group(event))
        for subscription in self._declared.subscriptions:
            if (subscription.topic.name, subscription.group) != topic_and_group:
                continue
            if subscription.options["to"] is not None or subscription.options["exactly_once"]:
                mistake, fix = _describe_late_sends(event)
                raise RuntimeError(f"With to= or exactly_once=: {mistake}. Fix: {fix}")
            subscription.uses_inbox = True

    def _watch_sends(self, call: HandlerCall, event: Context | BatchRecord | Job) -> None:
        """From now on, report each send of a call, because it has committed the row of its event."""
        call.on_send = lambda: report_late_send(self._declared.sender, *_describe_late_sends(event))

    def _log_once(self, level: int, message: str) -> None:
        if message not in self._logged_messages:
            self._logged_messages.add(message)
            log.log(level, "%s", message)

    def _clean(self, connection: Connection) -> Coroutine[Any, Any, None]:
        """Return what deletes the rows that are older than `keep` regularly, until cancelled."""
        from redbroker.features.outbox.inbox_cleaner import InboxCleaner  # a process that only sends needs none

        keep_ms = min(inbox._keep_ms for inbox in self._declared.inboxes)
        cleaner = InboxCleaner(
            connection.engine,
            self._declared,
            self._database,
            keep_ms,
            list_row_ids=self._list_row_ids,
            is_behind=self._is_database_behind,
        )
        return cleaner.run()

    async def _is_database_behind(self) -> bool:
        """Return whether the database lacks something that a group has committed."""
        for groups in self._list_groups():
            if await groups.is_database_behind():
                return True
        return False

    def _doubts_database(self) -> bool:
        """Return whether a group has yet to accept the database."""
        return any(groups.is_in_doubt for groups in self._list_groups())

    def _list_groups(self) -> list[InboxGroups]:
        """Return the groups that use this database. Inboxes can share one."""
        inboxes = [inbox for inbox in self._declared.inboxes if inbox._database.source == self._database.source]
        return [inbox._groups for inbox in inboxes if inbox._groups is not None]

    def _list_row_ids(self, subscription: Subscription | None, record: ConsumerRecord) -> set[str]:
        """Return the ids of all rows by which an inbox of this app may recognise a stored record, or else a job."""
        event: Context | Job
        if subscription is None:
            event = Job(record, attempt=1)
        else:
            topic = subscription.topic.name
            event = Context(
                record, find_earlier_attempts(record, topic), subscription.group, self._declared.sender.send
            )
            event._topic = topic
        row_ids: set[str] = set()
        for inbox in self._declared.inboxes:
            mark = inbox._make_mark(event)
            row_ids.update([mark.row_id, mark.usual_id, *mark.earlier_ids])
        return row_ids


class PendingResult:
    """What `is_new` returns for an async transaction: an awaitable that raises TypeError if it is used as a bool.

    A bare coroutine is always true. If the user forgot `await`, every event would seem new.
    """

    def __init__(self, coroutine: Coroutine[Any, Any, bool]) -> None:
        self._coroutine = coroutine

    def __await__(self) -> Any:
        return self._coroutine.__await__()

    def __bool__(self) -> bool:
        self._coroutine.close()
        raise TypeError("The transaction is async. Fix: `if await inbox.is_new(…)`.")


def _hash(identity: bytes) -> str:
    return hashlib.blake2b(identity, digest_size=ID_LENGTH // 2).hexdigest()


def _has_option_inbox(event: Context | BatchRecord | Job) -> bool:
    """Return whether an event is being handled in a transaction of the option `inbox`."""
    if isinstance(event, BatchRecord):
        call = CURRENT_CALL.get()
        return call is not None and call.outbox_sends is not None
    return isinstance(event, Context | Job) and event._db is not None


def _get_group(event: Context | BatchRecord) -> str:
    return event.group if isinstance(event, Context) else event._group


def _describe_reader(event: Context | BatchRecord | Job) -> str:
    """Return the start of a log line about the handler or worker that has got an event."""
    if isinstance(event, Job):
        return f"The worker of {event.record.topic}"
    return f"Group {_get_group(event)!r} of {event._topic}"


def _describe_late_sends(event: Context | BatchRecord | Job) -> tuple[str, str]:
    """Return the mistake and the fix for a handler that sends after the commit of `is_new`."""
    mistake = (
        f"{_describe_reader(event)} sends after the commit of inbox.is_new. If it stops or fails in between, the inbox"
        " skips the repeated event, and what it sends is lost"
    )
    fix = "Send with outbox.add in that transaction, or wait for the send before the commit."
    if isinstance(event, Job):
        fix += " Or replace is_new with the option inbox=inbox."
    else:
        fix += " Or replace is_new with subscribe(inbox=inbox)."
    return mistake, fix


def _describe_doubtful_skip(event: Context | BatchRecord | Job, *, calls_is_new: bool) -> str | None:
    """Return a warning if a skipped event is a retry, was resent, or is a dead letter. Otherwise return None.

    A retry or a resent event is doubtful only if the handler `calls_is_new` itself. The option `inbox` never commits
    the row of an event without the work.
    """
    record = event.record
    skip = f"{_describe_reader(event)} skips {record.topic}:{record.partition}:{record.offset}"
    if isinstance(event, Job):
        topic = record.topic
        stored = record
    else:
        topic = event._topic
        stored = event._stored
    is_resent = read_original_position(stored, topic) is not None or bool(read_rerun_id(stored))
    if calls_is_new and (event.attempt > 1 or is_resent):
        return (
            f"{skip}, a retry or a resent dead letter, because its inbox knows the event. That is right if an earlier"
            " attempt has done the work. If that attempt has committed inbox.is_new without the work, the effect is"
            " missing. Fix: let a failure roll back is_new, too, or use the option inbox=."
        )
    if not isinstance(event, Job) and event.origin.topic != topic:
        return (
            f"{skip}, a dead letter from {event.origin.topic}, because its inbox knows the event. The dead letters of"
            " one event count as one, also if several groups have failed. Fix: to handle that of each group, give each"
            " group its own dead-letter topic."
        )
    return None


def _identify(
    event: Context | BatchRecord | Job,
    declared: Declarations,
    *,
    earlier_group: str = "",
    lasting_id: bytes | None = None,
) -> bytes:
    """Return the bytes that identify an event for one group. Stored rows depend on their form, so it must not change.

    They contain the group, and the event's id from the outbox or the `lasting_id` of a job. If it has no such id, the
    position of the original record is used. All can come from headers, which a handler may copy to other events. So the
    topic and hashes of key and value are included, too.
    """
    if isinstance(event, Job):
        group = ""
        origin = parse_origin(event.record)
        topic = event.record.topic
        record = event.record
    elif isinstance(event, Context | BatchRecord):
        group = earlier_group or _get_group(event)
        origin = event.origin
        topic = event._topic
        record = event._stored
    else:
        raise TypeError(f"A {type(event).__name__} is no event. Fix: pass the Context, the Job, or one of ctx.records.")
    if origin.offset < 0:  # a job function was called directly, without a record: each such call is new
        return secrets.token_bytes()
    event_id = dict(event.record.headers).get(HEADER) or b""
    if lasting_id is not None:
        event_id = f"{topic}/".encode() + lasting_id
    elif not event_id.startswith((f"{topic}/".encode(), f"{origin.topic}/".encode())):
        # A recreated topic has the same offsets again, but other times.
        event_id = read_original_position(record, topic) or format_origin(origin).encode()
    parts = {"key": record.key, "value": record.value}
    schemas = declared.topics[topic].schemas if topic in declared.topics else ()
    for schema in schemas:
        data = parts[schema.part]
        if isinstance(data, bytes):  # two relays can give an event different schema ids
            parts[schema.part] = data.removeprefix(read_id_prefix(data))
    hashes = (hashlib.blake2b(data if isinstance(data, bytes) else b"").digest() for data in parts.values())
    return b" ".join((event_id, topic.encode(), group.encode(), *hashes))
