"""StoreActivity: Stores the reports of a member of the SDK, such as an outage. Kafka does not have this API.

* `part` says which kind of reports they are. One that this worker does not know is UNSUPPORTED_VERSION.
* An empty report deletes the one with its name. Nothing is stored for a group that does not exist.
* The bytes count for the client's quota to produce.
"""

from typing import Any, get_args

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.engine.reports.activity import GroupPart
from redbroker.security.permissions import Permission
from redbroker.security.quotas import PRODUCER_BYTES

API = api(
    key=21_067,
    name="StoreActivity",
    versions="0",
    flexible="0+",
    request_permission=Permission.READ_GROUP,
    resource_field="group_id",
    request="""
        group_id          str
        part              str
        reports           []
            name          str
            text          bytes
    """,
    response="""
        throttle_time_ms  i32
        error_code        i16
        error_message     str  0+  ?0+ =null
    """,
)

REPORTS_MAX = 100
BYTES_MAX = 65_536
"""The names and texts of one request together."""


@API
async def store_activity(request: Any, ctx: RequestContext) -> Any:
    """Store reports about a group. Their content is not checked here: readers ignore a malformed one."""
    if request.part not in get_args(GroupPart):
        raise KafkaError(ErrorCode.UNSUPPORTED_VERSION, "This worker is older than the SDK. fix: update it")
    nbytes = sum(len(report.name.encode()) + len(report.text) for report in request.reports)
    if len(request.reports) > REPORTS_MAX or nbytes > BYTES_MAX:
        limits = f"{REPORTS_MAX} reports, with {BYTES_MAX:,} bytes"
        raise KafkaError(ErrorCode.INVALID_REQUEST, f"A request can have at most {limits}.")
    ctx.broker.quotas.use(PRODUCER_BYTES, nbytes, ctx)
    reports = {report.name: bytes(report.text) for report in request.reports}
    await ctx.engine.store_group_reports(request.group_id, request.part, reports)
    return API.Response()
