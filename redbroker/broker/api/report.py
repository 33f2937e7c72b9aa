"""Report: Returns what a command shows of a topic, group, queue or transaction, as JSON. Kafka does not have this API.

* `redbroker/admin/reports/index.py` lists the reports. Another name is UNSUPPORTED_VERSION.
* A report omits the topics, groups and transactional ids that the client may not describe.
* A queue needs the permission on its group and on all its topics. Its jobs and job sets need Read on the topics.
* The jobs that a report on a queue loads count for the client's quota to consume.
* Where an open transaction begins, and which dead letters were resent or dismissed, needs Read on the topic.
* The delayed events of a topic need Read on it. Their counts do not.
* `group.hidden_retries` has names and counts of the retry topics of a group, with Read on their source.
* `groups.progress`, `queues.delayed` and `topics.delayed_events` omit the topics that the client may not read.
* The report `principal` is the name of the client itself, and needs no permission.
* The report `permission` fails if the client lacks the permission that it names. Commands ask before their changes.
"""

from contextlib import nullcontext
from functools import partial
from typing import Any

import orjson

from redbroker.admin.reports import ReportRequest
from redbroker.admin.reports.extensions import Builder
from redbroker.admin.reports.index import find_builder
from redbroker.admin.reports.report_json import LIMITS_OPTION, dump_report
from redbroker.base.errors import ErrorCode, KafkaError, UsageError, hide_redis_addresses
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import refresh_topics
from redbroker.broker.requests.load_quotas import limit_and_charge
from redbroker.engine.metadata.configs import list_queue_topics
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
    "topic.delayed_list": Permission.READ_TOPIC,
    "topic.delayed_page": Permission.READ_TOPIC,
    "topic.marks": Permission.READ_TOPIC,
    "topic.resent": Permission.READ_TOPIC,
    "topic": Permission.DESCRIBE_TOPIC,
    "group": Permission.DESCRIBE_GROUP,
    "transaction": Permission.DESCRIBE_TRANSACTIONAL_ID,
    "queue": Permission.DESCRIBE_GROUP,
    "topics": None,
    "groups": None,
    "queues": None,
    "transactions": None,
    "memory": None,
    "services": None,
    "declarations": None,
}
"""The permission on `name` for a report, or for all that begin with a word. None: the report has no name."""
JOB_REPORTS = frozenset(
    {
        "queue",
        "queue.delayed",
        "queue.jobs",
        "queue.set",
        "queues",
        "queues.delayed",
        "groups.progress",
        "topic.delayed_list",
        "topic.delayed_page",
        "topic.work",
        "topics.delayed_events",
    }
)
"""The reports that load jobs or events. Only a few of one user run at a time. They count for the quota to consume."""


@API
async def report(request: Any, ctx: RequestContext) -> Any:
    """Return the requested report as JSON. Raise UNSUPPORTED_VERSION if this worker does not know it.

    Reports that load jobs are expensive. For each user, only a few of them run at a time, and the others wait. The
    bytes that they load count for the client's quota to consume.
    """
    if request.report == "principal":
        return API.Response(json=orjson.dumps(ctx.session.principal))
    if request.report == "permission":
        require_named_permission(request, ctx)
        return API.Response(json=b"null")
    build_report = find_builder(request.report, ctx.broker.extensions.admin)
    if build_report is None:
        raise build_older_worker_error()
    loads_jobs = request.report in JOB_REPORTS
    limits = limit_and_charge(category="report", quota=CONSUMER_BYTES, ctx=ctx) if loads_jobs else nullcontext()
    async with limits:
        json = await build_report_json(build_report, request, ctx)
        return API.Response(json=json)


def build_older_worker_error() -> KafkaError:
    return KafkaError(ErrorCode.UNSUPPORTED_VERSION, "This worker is older than the command. fix: update it")


def require_named_permission(request: Any, ctx: RequestContext) -> None:
    """Answer a client's question whether it has a permission: return if it has, and otherwise raise KafkaError.

    The option `permission` names what it needs on `request.name`. The option `or_on_cluster` may name a permission on
    the cluster that is enough, too. A `permission` that this worker does not know comes from a newer client.
    """
    options = {option.name: option.value for option in request.options}
    permission = Permission.__members__.get(options.get("permission", ""))
    if permission is None:
        raise build_older_worker_error()
    cluster_permission = Permission.__members__.get(options.get("or_on_cluster", ""))
    if cluster_permission is None or not ctx.allows(cluster_permission, quiet=True):
        ctx.require(permission, request.name)


async def build_report_json(build_report: Builder[object], request: Any, ctx: RequestContext) -> bytes:
    """Check the client's permissions, run the report, and return it as JSON. Raise KafkaError if it is rejected."""
    subject = request.report.partition(".")[0]
    # A report such as "topic.configs" can have its own entry. Otherwise that of its subject ("topic") applies.
    permission = PERMISSIONS.get(request.report) or PERMISSIONS[subject]
    if permission:
        ctx.require(permission, request.name)
    await refresh_topics(ctx)
    if subject == "queue":
        shows_jobs = request.report in ("queue.delayed", "queue.jobs", "queue.set")
        topic_permission = Permission.READ_TOPIC if shows_jobs else Permission.DESCRIBE_TOPIC
        for name in list_queue_topics(ctx.engine.topics.all(), request.name):
            ctx.require(topic_permission, name)
    report_request = ReportRequest(
        request.name,
        [(offsets.partition, offsets.start, offsets.end) for offsets in request.ranges],
        sees_topic=partial(ctx.allows, Permission.DESCRIBE_TOPIC, quiet=True),
        sees_group=partial(ctx.allows, Permission.DESCRIBE_GROUP, quiet=True),
        sees_transaction=partial(ctx.allows, Permission.DESCRIBE_TRANSACTIONAL_ID, quiet=True),
        listener=ctx.session.listener,
        redact_error=hide_redis_addresses,
        allows=partial(ctx.allows, quiet=True),
        options={option.name: option.value for option in request.options},
    )
    try:
        content = await build_report(ctx.engine, report_request)
        return dump_report(content, marks_limits=LIMITS_OPTION in report_request.options)
    except UsageError as error:
        raise KafkaError(ErrorCode.INVALID_REQUEST, str(error)) from None
