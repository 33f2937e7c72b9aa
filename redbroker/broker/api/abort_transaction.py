"""AbortTransaction: Aborts one transaction of a transactional id. Kafka does not have this API.

InitProducerId aborts with the same permission. But it would also abort a later transaction, which a person has not
seen, and the audit log could not say that a person did it. `transaction` is the number in the report
`transaction.abortable`.
"""

from typing import Any

from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.security.permissions import Permission

API = api(
    key=21_060,
    name="AbortTransaction",
    versions="0",
    flexible="0+",
    request_permission=Permission.WRITE_TRANSACTIONAL_ID,
    resource_field="transactional_id",
    request="""
        transactional_id  str
        transaction       i64
    """,
    response="""
        throttle_time_ms  i32
        error_code        i16
        error_message     str  0+  ?0+ =null
        aborted           bool
    """,
)


@API
async def abort_transaction(request: Any, ctx: RequestContext) -> Any:
    """Abort one transaction of a transactional id. `aborted` in the response is False if it is no longer open.

    `request.transaction` is the number of the transaction, so that a later one of the same id is never aborted.
    """
    aborted = await ctx.cluster.abort_transaction(request.transactional_id, request.transaction)
    return API.Response(aborted=aborted)
