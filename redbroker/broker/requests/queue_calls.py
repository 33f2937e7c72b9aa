"""Runs one of `Calls` for a client, after a check of its permissions, its arguments and its quota."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from itertools import pairwise
from time import time
from typing import TYPE_CHECKING, Any, cast
from uuid import UUID

import orjson
from pydantic import ValidationError

from redbroker.base.errors import ErrorCode, KafkaError, raised
from redbroker.broker.requests.queue_arguments import check_items, check_report, check_schedule, checked_batch
from redbroker.broker.requests.queue_quotas import semaphore_of, turn
from redbroker.engine.keys import ResultKeys
from redbroker.engine.loads import count_load
from redbroker.engine.metadata.configs import queue_of
from redbroker.engine.metadata.topic import NAME_LENGTH_MAX, Topic
from redbroker.engine.shares.results import digest, second_id
from redbroker.jobs.call_format import CALLS_MAX, CONSUMING, format_of
from redbroker.jobs.changes import QueueChanges
from redbroker.jobs.origin import Origin
from redbroker.jobs.records import level_names, state_id
from redbroker.jobs.redis_store import RedisStore
from redbroker.security.permissions import Permission
from redbroker.security.quotas import CONSUMER_BYTES, PRODUCER_BYTES

if TYPE_CHECKING:
    from redbroker.broker.request_context import RequestContext
    from redbroker.engine.shares.results import Results, StoredJob

SENDER = (Permission.WRITE_TOPIC,)
READER = (Permission.READ_TOPIC,)
MEMBER = (Permission.READ_GROUP, Permission.READ_TOPIC)
PERMISSIONS: dict[str, Sequence[Permission]] = {
    "create": (Permission.DESCRIBE_TOPIC, Permission.DESCRIBE_CONFIGS_GROUP),
    **dict.fromkeys(("add", "register"), SENDER),
    "schedule": (*SENDER, *MEMBER),  # it can replace another one, and its jobs use the quota of the members
    **dict.fromkeys(("read", "find", "scheduled"), READER),
    **dict.fromkeys(("cancel", "cancel_unique", "send_due", "begin_unique", "begin", "note", "end"), MEMBER),
    **dict.fromkeys(("acknowledge", "copied", "report"), MEMBER),
}
LOADING = ("schedule", "scheduled", "send_due", "find", "cancel", "cancel_unique")
LOADING_AT_ONCE = 8
"""These load whole jobs."""
FREE = frozenset({"create", "acknowledge", "copied"})
PROGRESS_BYTES_MAX = 65_536
RESULT_BYTES_MAX = (1 << 20) + 1
MEMORY_SHARE_MAX = 1.02
"""The scripts of states also write beyond `maxmemory`. From this share of it on, they do not run."""


def require(ctx: RequestContext, permissions: Sequence[Permission], queue: str) -> list[Topic]:
    """Raise unless the client has the permissions on the group of a queue, and on all its topics. Returns these."""
    if not 0 < len(queue) <= NAME_LENGTH_MAX:
        message = f"The name of a queue has 1 to {NAME_LENGTH_MAX} characters."
        raise KafkaError(ErrorCode.INVALID_TOPIC_EXCEPTION, message)
    topics = QueueChanges(ctx.engine, queue).topics
    owner = queue_of(queue)
    is_queue = ctx.engine.topics.configs.is_queue
    for permission in permissions:
        ctx.require(permission, queue)
        if permission is Permission.READ_GROUP and owner != queue and is_queue(owner) and not is_queue(queue):
            ctx.require(permission, owner)  # the name is that of a priority
        for each in topics if permission.error_code is ErrorCode.TOPIC_AUTHORIZATION_FAILED else ():
            if each.name != queue:
                ctx.require(permission, each.name)
    return topics


def topic_among(topics: Sequence[Topic], topic_id: UUID, number: int) -> Topic | KafkaError:
    """The topic with this id and partition. That of another queue is unknown."""
    found = next((each for each in topics if each.id == topic_id and 0 <= number < each.partitions), None)
    return found or KafkaError(ErrorCode.UNKNOWN_TOPIC_ID, "The queue has no such topic or partition.")


def no_topic() -> KafkaError:
    return KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, "The queue has no topic.")


async def may_store(queue: str, ctx: RequestContext) -> bool:
    """The right to read an ordinary topic is not enough to store states and reports."""
    is_queue = ctx.engine.topics.configs.is_queue
    if is_queue(queue) or ctx.allows(Permission.WRITE_TOPIC, queue, quiet=True):
        return True
    await ctx.engine.topics.reload()  # an app may have just created the queue
    return is_queue(queue)


class OwnResults:
    """`Results` of one queue. If a job of another queue has an id, this queue gets another key for it.

    So all calls behave as if that job did not exist. For a `read` without a queue, a key of the user names this one.
    """

    def __init__(self, ctx: RequestContext, queue: str) -> None:
        self._ctx = ctx
        self._queue = queue
        self._results = ctx.engine.results

    async def read(self, id: str, *, brief: bool = False, queue: str = "") -> StoredJob | None:
        """See `Results.read`."""
        ctx = self._ctx
        queue = self._queue
        if not queue:
            queue = await self._results.queue_of(id) or ""
            is_seen = queue and any(ctx.allows(each, queue, quiet=True) for each in (*READER, *SENDER))
            if not (queue := queue if is_seen else await self._results.queue_of(self._of_user(id)) or ""):
                return None
            require(ctx, READER, queue)
        read = partial(self._results.read, brief=brief, queue=queue)
        return job if (job := await read(id)) and job.queue == queue else await read(second_id(id, queue))

    def _of_user(self, id: str) -> str:
        return digest(f"user {id} {self._ctx.session.principal}")

    def __getattr__(self, name: str) -> Any:
        return partial(self._change, name)

    async def _change(self, name: str, id: str, *args: Any, **fields: Any) -> Any:
        """In a full Redis, and without a topic, jobs must end, but get no new key and no progress."""
        ctx = self._ctx
        results = self._results
        key = id
        second = second_id(id, self._queue)
        job, other = await asyncio.gather(*(results.read(each, brief=True, queue=self._queue) for each in (id, second)))
        if job.queue != self._queue if job else other:  # the second key stays when the first one expires
            key = second
            job = other
        rejection = ctx.engine.pressure.rejection(stored := ResultKeys(ctx.settings.key_prefix, key).result)
        if job and job.value is not None and name in ("begin", "store", "cancel"):
            count_load(await results.value_bytes(key))  # their scripts load it
        if not (await ctx.engine.topics.find(self._queue) or QueueChanges(ctx.engine, self._queue).topics):
            rejection = no_topic()
        if rejection:
            if name == "register":
                raise rejection
            fields.pop("progress", None)
            is_cancelled = job is not None and job.cancel
            ends_mark = is_cancelled and (name == "begin" or fields.get("cancelled"))  # until then, it has no expiry
            if ctx.engine.pressure.share(stored) > MEMORY_SHARE_MAX and not ends_mark:
                if name == "cancel":
                    raise rejection
                return {"begin": True, "note": is_cancelled}.get(name)
        if job is None:
            if rejection or name == "cancel" or not await may_store(self._queue, ctx):
                return None if name == "store" else name == "begin"
            if key != id and await results.queue_of(self._of_user(id)) is None:
                await results.note(self._of_user(id), queue=self._queue)
        elif name == "register" and job.sent and not all(ctx.allows(each, self._queue, quiet=True) for each in MEMBER):
            args = self._queue, job.sent, max(0, Origin.of(job).due_ms - job.now_ms)  # a sender can only repeat it
        try:
            return await getattr(results, name)(key, *args, **fields)
        except KafkaError as error:
            raise KafkaError(error.code, error.message.replace(key, id)) from None


async def run(call: Any, ctx: RequestContext) -> bytes:
    """The result of a call of a CallQueues request."""
    name = call.call
    queue = call.queue
    if (permissions := PERMISSIONS.get(name)) is None:
        raise KafkaError(ErrorCode.UNSUPPORTED_VERSION, "This worker is older than the SDK. fix: update it")

    def topics() -> list[Topic]:
        return [] if name == "read" and not queue else require(ctx, permissions, queue)  # `OwnResults` finds the queue

    if name in FREE:
        async with semaphore_of("free", ctx, CALLS_MAX):
            return await result_of(call, topics(), ctx)
    kind = "member" if permissions is MEMBER else "call"  # senders must not hold up the jobs that run
    kind, at_once = (name, LOADING_AT_ONCE) if name in LOADING else (kind, CALLS_MAX)
    async with turn(kind, CONSUMER_BYTES if name in CONSUMING else PRODUCER_BYTES, ctx, at_once, waits=False):
        count_load(len(queue) + len(call.arguments) + len(call.data or b""))
        return await result_of(call, topics(), ctx)


async def result_of(call: Any, topics: Sequence[Topic], ctx: RequestContext) -> bytes:
    """The same for a client that has the permissions and the quota."""
    name = call.call
    queue = call.queue
    results = cast("Results", OwnResults(ctx, call.queue))
    try:
        arguments = await arguments_of(call, topics, ctx)
        store = RedisStore(ctx.engine, queue, ctx.settings.storage_timeout_ms / 1000, results)
        if name == "create" and await ctx.engine.groups.get(queue) is None:
            ctx.require(Permission.ALTER_CONFIGS_GROUP, queue)
            for each in level_names(queue) if arguments["priorities"] else ():
                ctx.require(Permission.DESCRIBE_TOPIC, each)
            async with ctx.changing("create queue", queue=queue):
                await store.create(**arguments)
        return format_of(name).result.dump_json(await getattr(store, name)(**arguments))
    except ValidationError as error:
        first = error.errors()[0] if error.error_count() < 100 else {"loc": ("arguments",), "msg": "Many are wrong"}
        raise KafkaError(ErrorCode.INVALID_REQUEST, f"{'.'.join(map(str, first['loc']))}: {first['msg']}.") from None
    except ValueError as error:
        raise KafkaError(ErrorCode.INVALID_REQUEST, str(error)) from None


async def arguments_of(call: Any, topics: Sequence[Topic], ctx: RequestContext) -> dict[str, Any]:
    """The checked arguments. Raises ValueError or KafkaError."""
    name = call.call
    data = bytes(call.data or b"")
    types, model, _ = format_of(call.call)
    check_items(name, arguments := bytes(call.arguments))
    given = vars(model.model_validate_json(arguments))
    if "id" in given:
        given["id"] = state_id(given["id"])
    if "topic" in types:
        given["topic"], place = None, (call.topic_id, given.get("number", 0))
        if call.topic_id.int or types["topic"] is Topic:
            if isinstance(topic := topic_among(topics, *place), KafkaError):
                await ctx.engine.topics.reload()
                topic = topic_among(require(ctx, PERMISSIONS[name], call.queue), *place)
            given["topic"] = raised(topic)
    if name == "schedule":
        await check_schedule(given["topic"], given["name"], given["text"], ctx)
    if name in ("add", "schedule"):
        data = checked_batch(given["topic"], data, given.get("due_ms") or int(time() * 1000) + given.get("delay_ms", 0))
    elif len(data) > (most := RESULT_BYTES_MAX if name == "end" else PROGRESS_BYTES_MAX):
        raise KafkaError(ErrorCode.MESSAGE_TOO_LARGE, f"The data of {name} can have at most {most:,} bytes.")
    elif name == "register" and len(orjson.dumps(data.decode(errors="replace"))) > 2 * len(data) + 2:
        raise ValueError("The call of a job is JSON.")
    elif name == "end" and given["level"] not in level_names(call.queue):
        raise ValueError("The level is no topic of the queue.")
    elif name == "create" and await ctx.engine.topics.find(call.queue) is None:
        raise no_topic()
    elif name == "acknowledge":
        edges = [edge for _, first, last, _ in given["endings"] for edge in (2 * first, 2 * last + 1)]
        if any(before >= after for before, after in pairwise(edges)):
            raise ValueError("The acknowledgements must be in order, and must not overlap.")
    elif name == "report":
        if not (topics and await may_store(call.queue, ctx)):
            given["texts"] = {}
        for text in filter(None, given["texts"].values()):
            check_report(given["part"], text)
    return given | {"data": data} if "data" in types else given
