"""MarkDismissed: Stores which dead letters were dismissed. Kafka does not have this API.

* It has the fields, the limits and the lease of MarkResent.
* A dead letter that was resent stays resent.
"""

from typing import Any

from redbroker.broker.api import api, mark_resent
from redbroker.broker.request_context import RequestContext
from redbroker.engine.audit.resends import format_positions

API = api(
    key=21_064,
    name="MarkDismissed",
    versions="0",
    flexible="0+",
    resource_permissions=mark_resent.API.resource_permissions,
    request=mark_resent.REQUEST,
    response=mark_resent.RESPONSE,
)


@API
async def mark_dismissed(request: Any, ctx: RequestContext) -> Any:
    """Take, renew or release the lease of the topic, and mark the dead letters of the request as dismissed."""
    positions = [(dead_letter.partition, dead_letter.offset) for dead_letter in request.letters]
    listed = format_positions(positions, count=len(positions))
    wait_ms = await mark_resent.mark_with_lease(
        request, ctx, state="dismissed", change="dismiss dead letters", positions=listed
    )
    return API.Response(wait_ms=wait_ms)
