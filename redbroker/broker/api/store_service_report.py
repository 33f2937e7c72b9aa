"""StoreServiceReport: Stores what a process of the SDK writes and reads. Kafka does not have this API.

* It needs Write or Read on any topic. The audit log has no line about it, because the user has asked for nothing.
* The report is stored without the topics and groups that the client may not use in this way, and their troubles.
* A report replaces only the one with the same `report_id` of the same user.
"""

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.troubles import Owner
from redbroker.base.types import BROADCAST
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.engine.reports.service_reports import REPORT_BYTES_MAX, Flow, decode_report
from redbroker.security.permissions import Permission

API = api(
    key=21_070,
    name="StoreServiceReport",
    versions="0",
    flexible="0+",
    resource_permissions=(Permission.WRITE_TOPIC, Permission.READ_TOPIC, Permission.READ_GROUP),
    request="""
        report_id         str
        text              bytes
    """,
    response="""
        throttle_time_ms  i32
        error_code        i16
        error_message     str  0+  ?0+ =null
    """,
)

ID_CHARACTERS_MAX = 64


@API
async def store_service_report(request: Any, ctx: RequestContext) -> Any:
    """Store what a process of the SDK writes and reads, and what fails in it, for the map of services.

    All that names a topic or group which the client may not use in this way is left out. A flow is a topic that the
    process writes, or with a group, one that it reads.
    """
    if not (ctx.allows_any(Permission.WRITE_TOPIC) or ctx.allows_any(Permission.READ_TOPIC)):
        raise KafkaError(ErrorCode.TOPIC_AUTHORIZATION_FAILED)
    is_small = len(request.report_id) <= ID_CHARACTERS_MAX and len(request.text) <= REPORT_BYTES_MAX
    report = decode_report(bytes(request.text)) if is_small else None
    if report is None:
        raise KafkaError(ErrorCode.INVALID_REQUEST, "The report is malformed, or too large.")
    rates = {}
    for flow, rate in report.rates.items():
        if not is_permitted(flow, ctx):
            continue
        if flow.dead_letter_topic and not is_permitted(Flow(flow.dead_letter_topic), ctx):
            flow = flow._replace(dead_letter_topic="")
        rates[flow] = rate
    troubles = tuple(trouble for trouble in report.troubles if _may_own(trouble.owner, ctx))
    failures = tuple(share for share in report.failures if is_permitted(Flow(share.topic, share.group), ctx))
    permitted_report = report._replace(kind="sdk", rates=rates, troubles=troubles, failures=failures)
    await ctx.engine.store_service_report(request.report_id, permitted_report, owner=ctx.session.principal)
    return API.Response()


def _may_own(owner: Owner, ctx: RequestContext) -> bool:
    if owner.topic and not owner.group:  # a producer, or a broadcast handler
        return is_permitted(Flow(owner.topic), ctx) or is_permitted(Flow(owner.topic, BROADCAST), ctx)
    if owner.topic:
        return is_permitted(Flow(owner.topic, owner.group), ctx)
    return not owner.group or ctx.allows(Permission.READ_GROUP, owner.group, quiet=True)


def is_permitted(flow: Flow, ctx: RequestContext) -> bool:
    """Return whether the client may write to a topic, or with a group, read from it."""
    if not flow.group:
        return ctx.allows(Permission.WRITE_TOPIC, flow.topic, quiet=True)
    may_read_topic = ctx.allows(Permission.READ_TOPIC, flow.topic, quiet=True)
    return may_read_topic and (not flow.has_group or ctx.allows(Permission.READ_GROUP, flow.group, quiet=True))
