"""Runs one of `Calls` for a client, after a check of its permissions, its arguments and its quota."""

from collections.abc import Mapping, Sequence
from time import time
from typing import TYPE_CHECKING, Any, cast

import orjson
from pydantic import ValidationError

from redbroker.base.durations import JOB_WAIT_MS_MAX
from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.broker.requests.load_quotas import get_user_semaphore, limit_and_charge
from redbroker.engine.loads import count_load
from redbroker.engine.metadata.configs import list_priority_topics
from redbroker.engine.metadata.topic import Topic
from redbroker.features.jobs.requests.arguments import (
    check_report,
    check_requests,
    check_schedule,
    check_value_count,
    rebuild_job_batch,
    rebuild_job_batches,
)
from redbroker.features.jobs.requests.permissions import (
    CALL_PERMISSIONS,
    MEMBER_PERMISSIONS,
    build_no_topic_error,
    find_queue_topic,
    may_run_jobs,
    may_store,
    require_queue_permissions,
)
from redbroker.features.jobs.requests.results import QueueResults
from redbroker.features.jobs.requests.sets import rebuild_members, require_sender_of
from redbroker.features.jobs.rules.records import to_state_id
from redbroker.features.jobs.rules.set_ids import SetId
from redbroker.features.jobs.storage.call_format import BATCH_CALLS, CALLS_MAX, CONSUMING_CALLS, get_call_format
from redbroker.features.jobs.storage.redis_store import RedisStore
from redbroker.features.jobs.storage.store import Ending, FirstState, ResultDroppedError
from redbroker.security.permissions import Permission
from redbroker.security.quotas import CONSUMER_BYTES, PRODUCER_BYTES

if TYPE_CHECKING:
    from redbroker.broker.request_context import RequestContext
    from redbroker.features.jobs.storage.results import Results

LOADING_CALLS = (
    "schedule",
    "scheduled",
    "send_due",
    "find",
    "read_unique",
    "cancel",
    "cancel_unique",
    "read_unsent",
    "read_members",
)
"""The calls that load whole jobs."""
LOADING_AT_ONCE = 8
BATCHES_AT_ONCE = 8
FREE_CALLS = frozenset(
    {
        "create",
        "acknowledge",
        "copied",
        "take_permits",
        "take_key_permits",
        "park",
        "parked_keys",
        "line_up",
        "advance_lines",
        "wake",
    }
)
"""The calls that count for no quota of bytes."""
CANCELLED_JOB_ARGUMENTS = {"cancel": "id", "cancel_unique": "unique", "cancel_set": "id"}
"""The calls that cancel a job or a job set, each with the argument that names it in the audit log."""
STORING_CALLS = ("take_permits", "take_key_permits", "send_requests", "send_replies", "swap_stamp")
"""The calls that create keys under the name of the queue, and have no topic among their arguments."""
PROGRESS_BYTES_MAX = 65_536
RESULT_BYTES_MAX = (1 << 20) + 1


async def run_call(call: Any, ctx: RequestContext) -> bytes:
    """Run one call of a CallQueues request, and return its result as JSON.

    Each user can only run a limited number of calls of one category at a time, so the call may have to wait. Its
    permissions are checked after the wait. Raise KafkaError if the call is unknown, is rejected or fails.
    """
    call_name = call.call
    queue = call.queue
    permissions = CALL_PERMISSIONS.get(call_name)
    if permissions is None:
        raise KafkaError(ErrorCode.UNSUPPORTED_VERSION, "This worker is older than the SDK. fix: update it")

    def authorize() -> list[Topic]:
        """Return the topics of the queue, or raise KafkaError if the client lacks a permission."""
        if call_name == "read" and not queue:
            return []  # `QueueResults.read` finds the queue of the job, and checks the permissions then
        return require_queue_permissions(ctx, permissions, queue)

    if call_name in FREE_CALLS:  # these count for no quota of bytes
        async with get_user_semaphore("free", ctx, CALLS_MAX):
            return await execute_call(call, authorize(), ctx)

    if call_name in LOADING_CALLS:  # these load whole jobs, so fewer may run at a time
        category = call_name
        concurrent_max = LOADING_AT_ONCE
    elif call_name in BATCH_CALLS or call_name == "add_members":
        category = "batch"
        concurrent_max = BATCHES_AT_ONCE
    else:
        # Calls of processes that run jobs have their own category, so that calls that send jobs cannot delay them.
        category = "member" if permissions is MEMBER_PERMISSIONS else "call"
        concurrent_max = CALLS_MAX
    quota = CONSUMER_BYTES if call_name in CONSUMING_CALLS else PRODUCER_BYTES
    async with limit_and_charge(category, quota, ctx, concurrent_max, waits_for_quota=False):
        count_load(len(queue) + len(call.arguments) + len(call.data or b""))
        return await execute_call(call, authorize(), ctx)


async def execute_call(call: Any, topics: Sequence[Topic], ctx: RequestContext) -> bytes:
    """Call the method of `RedisStore` that a call names, and return its result as JSON.

    The caller has checked the permissions of the call and the quota. Invalid arguments raise INVALID_REQUEST.
    Raise ResultDroppedError if `end` has stored nothing.
    """
    call_name = call.call
    queue = call.queue
    # `QueueResults` has the methods of `Results`, but only gives access to the jobs of this queue.
    results = QueueResults(ctx, queue)
    try:
        arguments = await parse_arguments(call, topics, ctx)
        store = RedisStore(ctx.engine, queue, ctx.settings.storage_timeout_ms / 1000, cast("Results", results))
        if call_name == "create" and await ctx.engine.groups.get(queue) is None:
            # Only a new queue needs more permissions, and has a line in the audit log.
            ctx.require(Permission.ALTER_CONFIGS_GROUP, queue)
            if arguments["priorities"]:
                for topic_name in list_priority_topics(queue):
                    ctx.require(Permission.DESCRIBE_TOPIC, topic_name)
            async with ctx.audit_block("create queue", queue=queue):
                await store.create(**arguments)
        if call_name in ("add", "add_many"):
            store.may_append_due = may_run_jobs(queue, arguments["topic"], ctx)
        method = getattr(store, call_name)
        if call_name in CANCELLED_JOB_ARGUMENTS:
            job = arguments[CANCELLED_JOB_ARGUMENTS[call_name]]
            if call_name == "cancel_set":
                job = str(SetId(queue, arguments["topic"].name, job))
            async with ctx.audit_block("cancel job", queue=queue, job=job) as audit_fields:
                result = await method(**arguments)
                if not result:
                    audit_fields.clear()  # nothing has changed, so write no audit line
        else:
            result = await method(**arguments)
        if call_name == "read_unsent":
            require_sender_of(result, ctx)
        if call_name == "end" and results.skip_reason is not None:
            raise ResultDroppedError(results.skip_reason)
        return get_call_format(call_name).result.dump_json(result)
    except ValidationError as error:
        raise KafkaError(ErrorCode.INVALID_REQUEST, format_validation_error(error)) from None
    except ValueError as error:
        raise KafkaError(ErrorCode.INVALID_REQUEST, str(error)) from None


def format_validation_error(error: ValidationError) -> str:
    """Return the first of pydantic's errors as `path: message.`, or a summary if there are too many to list."""
    if error.error_count() >= 100:
        return "arguments: Many are wrong."
    first_error = error.errors()[0]
    path = ".".join(map(str, first_error["loc"]))
    return f"{path}: {first_error['msg']}."


async def parse_arguments(call: Any, topics: Sequence[Topic], ctx: RequestContext) -> dict[str, Any]:
    """Return the keyword arguments for the method that a call names. Raise ValueError or KafkaError if one is invalid.

    `topic` and `data` come from fields of their own in the request. The others come from its JSON.
    """
    call_name = call.call
    data = bytes(call.data or b"")
    parameter_types, arguments_model, _ = get_call_format(call_name)
    arguments_json = bytes(call.arguments)
    check_value_count(call_name, arguments_json)
    arguments = vars(arguments_model.model_validate_json(arguments_json))
    if "id" in arguments:
        arguments["id"] = to_state_id(arguments["id"])
    if "keep_ms" in arguments:
        # This is the limit of `result=`. More is no error, because the outbox adds the delay of a job to it.
        arguments["keep_ms"] = min(arguments["keep_ms"], JOB_WAIT_MS_MAX)
    if "topic" in parameter_types:
        arguments["topic"] = None
        has_topic_id = call.topic_id.int != 0  # the null UUID means that the call names no topic
        is_topic_required = parameter_types["topic"] is Topic  # and not `Topic | None`
        if has_topic_id or is_topic_required:
            partition = arguments.get("number", 0)
            arguments["topic"] = await find_call_topic(call, topics, partition, ctx)

    if call_name == "schedule":
        await check_schedule(arguments["topic"], arguments["name"], arguments["text"], ctx)
    if call_name in ("add", "schedule", "open_set"):
        # Without a `due_ms`, the job is due after `delay_ms` from now.
        due_ms = arguments.get("due_ms") or int(time() * 1000) + arguments.get("delay_ms", 0)
        data = rebuild_job_batch(arguments["topic"], data, due_ms)
    elif call_name == "add_many":
        now_ms = int(time() * 1000)
        arguments["jobs"], data = rebuild_job_batches(arguments["topic"], arguments["jobs"], data, now_ms)
    elif call_name == "add_members":
        arguments["members"], data = await rebuild_members(arguments["topic"], arguments["members"], data, ctx)
    else:
        check_data(call_name, data)

    if call_name == "register_many":
        arguments["states"] = await parse_first_states(call, arguments["states"], arguments["topic"], ctx)

    # `level` is the name of the topic of the job's priority.
    if call_name == "end" and arguments["level"] not in list_priority_topics(call.queue):
        raise ValueError("The level is no topic of the queue.")
    if call_name == "create" and await ctx.engine.topics.find(call.queue) is None:
        raise build_no_topic_error()
    if call_name in STORING_CALLS and not (topics and await may_store(call.queue, ctx)):
        raise build_no_topic_error()
    if call_name == "send_requests":
        check_requests(topics, arguments["address"], arguments["new"])
    if call_name == "send_replies":
        check_replies(arguments["replies"])
    if call_name == "acknowledge":
        check_ending_order(arguments["endings"])
    if call_name == "report":
        if not topics or not await may_store(call.queue, ctx):
            arguments["texts"] = {}  # the call succeeds, but stores no report
        for report_json in arguments["texts"].values():
            if report_json:
                check_report(arguments["part"], report_json)

    if "data" in parameter_types:
        return arguments | {"data": data}
    return arguments


async def parse_first_states(
    call: Any, states: Sequence[FirstState], topic: Topic | None, ctx: RequestContext
) -> list[FirstState]:
    """Return the states of `register_many` with the limits of `register`. Raise KafkaError for a wrong partition."""
    if topic is not None:
        partitions = [partition for partition, *_ in states]
        for partition in (min(partitions), max(partitions)):
            await find_call_topic(call, [topic], partition, ctx)
    return [
        (partition, id, offset, unique, function, min(keep_ms, JOB_WAIT_MS_MAX), due_ms, delay_ms, digest)
        for partition, id, offset, unique, function, keep_ms, due_ms, delay_ms, digest in states
    ]


async def find_call_topic(call: Any, topics: Sequence[Topic], partition: int, ctx: RequestContext) -> Topic:
    """Return the topic of the queue whose id the call contains. Raise KafkaError if there is none with this partition.

    If it is not among `topics`, reload the topics and check the permissions again: it may be new.
    """
    topic = find_queue_topic(topics, call.topic_id, partition)
    if isinstance(topic, KafkaError):
        await ctx.engine.topics.reload()
        topics = require_queue_permissions(ctx, CALL_PERMISSIONS[call.call], call.queue)
        topic = find_queue_topic(topics, call.topic_id, partition)
    return value_or_raise(topic)


def check_data(call_name: str, data: bytes) -> None:
    """Raise MESSAGE_TOO_LARGE if the `data` of a call is too large.

    The data of `register` must be JSON. Raise ValueError if it contains so many binary bytes that it cannot be.
    """
    bytes_max = RESULT_BYTES_MAX if call_name in ("end", "end_member", "register") else PROGRESS_BYTES_MAX
    if len(data) > bytes_max:
        raise KafkaError(ErrorCode.MESSAGE_TOO_LARGE, f"The data of {call_name} can have at most {bytes_max:,} bytes.")
    if call_name == "register":
        # This is a test without parsing. Quoting valid JSON as a JSON string at most doubles its size, and adds two
        # quotes. Control characters and invalid UTF-8 grow more than that.
        quoted = orjson.dumps(data.decode(errors="replace"))
        if len(quoted) > 2 * len(data) + 2:
            raise ValueError("The call of a job is JSON.")


def check_replies(replies: Mapping[str, bytes]) -> None:
    """Raise ValueError if there is no reply, and MESSAGE_TOO_LARGE if one is too large."""
    if not replies:
        raise ValueError("There is no reply.")
    if max(map(len, replies.values())) > RESULT_BYTES_MAX + 1:
        raise KafkaError(ErrorCode.MESSAGE_TOO_LARGE, f"A reply can have at most {RESULT_BYTES_MAX:,} bytes.")


def check_ending_order(endings: Sequence[Ending]) -> None:
    """Raise ValueError unless the offset ranges of these acknowledgements ascend, and do not overlap."""
    previous_last_offset = None
    for _, first_offset, last_offset, _ in endings:
        overlaps = previous_last_offset is not None and first_offset <= previous_last_offset
        if overlaps or last_offset < first_offset:
            raise ValueError("The acknowledgements must be in order, and must not overlap.")
        previous_last_offset = last_offset
