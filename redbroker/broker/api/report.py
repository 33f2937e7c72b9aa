"""Report: Returns what a command shows of a topic, group, queue or transaction, as JSON. Kafka does not have this API.

* `redbroker/admin/reports/index.py` lists the reports. Another name is UNSUPPORTED_VERSION.
* A report omits the topics, groups and transactional ids that the client may not describe.
* A queue needs the right on its group and on all its topics. Its jobs need Read on the topics.
* The jobs that a report on a queue loads count for the client's quota to consume.
* Where an open transaction begins, and which dead letters were resent, needs Read on the topic.
* `group.hidden_retries` has names and counts of the retry topics of a group, with Read on their source.
* The report `principal` is the name of the client itself, and needs no right.
"""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial
from typing import Any

import orjson

from redbroker.admin.reports import Question
from redbroker.admin.reports.index import REPORTS
from redbroker.admin.reports.queues import topic_names
from redbroker.base.errors import ErrorCode, KafkaError, UsageError, without_servers
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import refresh_topics
from redbroker.broker.requests.queue_quotas import turn
from redbroker.security.permissions import Permission
from redbroker.security.quotas import CONSUMER_BYTES

API = api(
    key=21_058,
    name="Report",
    versions="0",
    flexible="0+",
    resource_permissions=(
        Permission.DESCRIBE_TOPIC,
        Permission.DESCRIBE_CONFIGS_TOPIC,
        Permission.DESCRIBE_GROUP,
        Permission.DESCRIBE_TRANSACTIONAL_ID,
        Permission.READ_TOPIC,
    ),
    request="""
        report            str
        name              str
        ranges            []
            partition     i32
            start         i64
            end           i64
        options           []   0+  #0
            name          str
            value         str
    """,
    response="""
        throttle_time_ms  i32
        error_code        i16
        error_message     str  0+  ?0+ =null
        json              bytes
    """,
)

PERMISSIONS = {
    "topic.configs": Permission.DESCRIBE_CONFIGS_TOPIC,
    "topic.resent": Permission.READ_TOPIC,
    "topic": Permission.DESCRIBE_TOPIC,
    "group": Permission.DESCRIBE_GROUP,
    "transaction": Permission.DESCRIBE_TRANSACTIONAL_ID,
    "queue": Permission.DESCRIBE_GROUP,
    "groups": None,
    "queues": None,
    "transactions": None,
    "memory": None,
}
"""The right on `name` for a report, or for all that begin with a word. None: the report has no name."""
ON_JOBS = frozenset({"queue", "queue.jobs", "queues", "topic.work"})


@API
async def report(request: Any, ctx: RequestContext) -> Any:
    if request.report == "principal":
        return API.Response(json=orjson.dumps(ctx.session.principal))
    if request.report not in REPORTS:
        raise KafkaError(ErrorCode.UNSUPPORTED_VERSION, "This worker is older than the command. fix: update it")
    async with turn("report", CONSUMER_BYTES, ctx) if request.report in ON_JOBS else nullcontext():
        return API.Response(json=await json_of(request, ctx))


async def json_of(request: Any, ctx: RequestContext) -> bytes:
    """The report, if the client has its permissions now."""
    if permission := PERMISSIONS.get(request.report) or PERMISSIONS[request.report.partition(".")[0]]:
        ctx.require(permission, request.name)
    await refresh_topics(ctx)
    if request.report.partition(".")[0] == "queue":
        for name in topic_names(ctx.engine.topics.all(), request.name):
            ctx.require(Permission.READ_TOPIC if request.report == "queue.jobs" else Permission.DESCRIBE_TOPIC, name)
    asked = Question(
        request.name,
        [(each.partition, each.start, each.end) for each in request.ranges],
        sees_topic=partial(ctx.allows, Permission.DESCRIBE_TOPIC, quiet=True),
        sees_group=partial(ctx.allows, Permission.DESCRIBE_GROUP, quiet=True),
        sees_transaction=partial(ctx.allows, Permission.DESCRIBE_TRANSACTIONAL_ID, quiet=True),
        listener=ctx.session.listener,
        shown=without_servers,
        allows=partial(ctx.allows, quiet=True),
        options={each.name: each.value for each in request.options},
    )
    try:
        return orjson.dumps(await REPORTS[request.report](ctx.engine, asked))
    except UsageError as error:
        raise KafkaError(ErrorCode.INVALID_REQUEST, str(error)) from None
