"""ListPartitionReassignments: Returns an empty list, because partitions do not move between workers (KIP-455).

* The replicas of a partition are those of its Redis master. Kafka also returns an empty list if nothing moves.
"""

from typing import Any

from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.security.permissions import Permission

API = api(
    key=46,
    name="ListPartitionReassignments",
    versions="0",
    flexible="0+",
    request_permission=Permission.DESCRIBE_CLUSTER,
    request="""
        timeout_ms       i32   0+  =60000
        topics           []    0+  ?0+ =null
            name         str
            partition_indexes []i32
    """,
    response="""
        throttle_time_ms i32
        error_code       i16
        error_message    str   0+  ?0+ =null
        topics           []
            name         str
            partitions   []
                partition_index i32
                replicas []i32
                adding_replicas []i32
                removing_replicas []i32
    """,
)


@API
async def list_partition_reassignments(request: Any, ctx: RequestContext) -> Any:
    """Return an empty list, because no partition is ever being moved."""
    return API.Response()
