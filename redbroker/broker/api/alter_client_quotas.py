"""AlterClientQuotas: Sets and removes quotas of users, client ids and IP addresses.

* Each entity has its own error. Then none of its quotas is changed. An entity, a key or a value that is not valid is
  INVALID_REQUEST (`security/quotas.py`).
* If an entity occurs twice, its first entry is applied, and the response contains an error, as in Kafka.
* The removal of a quota that is not set succeeds. With validate_only, the worker only checks the request.
* A change applies at this worker before the response, and at the others some milliseconds later.
* v1 is flexible.
"""

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.security.permissions import Permission
from redbroker.security.quotas import Changes, build_entity, check_quota, pack_quotas, sort_in_kafka_order

API = api(
    key=49,
    name="AlterClientQuotas",
    versions="0-1",
    flexible="1+",
    request_permission=Permission.ALTER_CONFIGS_CLUSTER,
    request="""
        entries          []
            entity       []
                entity_type str
                entity_name str 0+ ?0+
            ops          []
                key      str
                value    f64
                remove   bool
        validate_only    bool
    """,
    response="""
        throttle_time_ms i32
        entries          []
            error_code   i16
            error_message str  0+ ?0+ =null
            entity       []
                entity_type str
                entity_name str 0+ ?0+
    """,
)
Response = API.Response
Result = API.response.struct("entries")
EntityPart = API.response.struct("entries.entity")


@API
async def alter_client_quotas(request: Any, ctx: RequestContext) -> Any:
    """Store the changes of all valid entries together, and return one result for each entity.

    An entity is what a quota applies to, for example `{"user": "alice", "client-id": "shop"}`.
    """
    changes: Changes = {}
    results: dict[frozenset[tuple[str, str | None]], Any] = {}
    for entry in request.entries:
        names_by_type = {part.entity_type: part.entity_name for part in entry.entity}
        entity_key = frozenset(names_by_type.items())
        try:
            if entity_key in results:
                raise KafkaError(ErrorCode.INVALID_REQUEST, "The request contains this entity more than once.")
            results[entity_key] = Result(entity=build_entity_structs(names_by_type))
            changes |= parse_changes(names_by_type, entry.ops)
        except KafkaError as error:
            results[entity_key] = build_error_result(names_by_type, error)
    if changes and not request.validate_only:
        await ctx.cluster.security.change(quotas=pack_quotas(changes))
    return Response(entries=list(results.values()))


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return the response to a request that has failed as a whole."""
    results = []
    for entry in request.entries:
        names_by_type = {part.entity_type: part.entity_name for part in entry.entity}
        results.append(build_error_result(names_by_type, error))
    return Response(entries=results)


def parse_changes(names_by_type: dict[str, str | None], operations: Any) -> Changes:
    """Return the new value of each quota of one entity, by `(entity, quota key)`. The value None removes the quota.

    Raise INVALID_REQUEST if the entity or an operation is not valid.
    """
    entity = build_entity(names_by_type)
    if len({operation.key for operation in operations}) < len(operations):
        raise KafkaError(ErrorCode.INVALID_REQUEST, "The request contains a quota of this entity more than once.")
    for operation in operations:
        if not operation.remove:
            check_quota(entity, operation.key, operation.value)
    return {(entity, operation.key): None if operation.remove else operation.value for operation in operations}


def build_entity_structs(names_by_type: dict[str, str | None]) -> list[Any]:
    """Return an entity as the response contains it: the list of its types and names, in Kafka's order."""
    return [EntityPart(entity_type, name) for entity_type, name in sort_in_kafka_order(names_by_type)]


def build_error_result(names_by_type: dict[str, str | None], error: KafkaError) -> Any:
    return Result(error_code=error.code, error_message=error.message, entity=build_entity_structs(names_by_type))
