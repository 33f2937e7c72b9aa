"""AlterClientQuotas: Sets and removes quotas of users, client ids and IP addresses.

* Each entity has its own error. Then none of its quotas is changed. An entity, a key or a value that is not valid is
  INVALID_REQUEST (`security/quotas.py`).
* If an entity occurs twice, its first entry is applied, and the response contains an error, as in Kafka.
* The removal of a quota that is not set succeeds. With validate_only, the worker only checks the request.
* A change applies at this worker before the response, and at the others some milliseconds later.
* v1 is flexible.
"""

from __future__ import annotations

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.security.permissions import Permission
from redbroker.security.quotas import Changes, check_quota, entity_of, in_kafka_order, pack_quotas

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
Entity = API.response.struct("entries.entity")


@API
async def alter_client_quotas(request: Any, ctx: RequestContext) -> Any:
    changes: Changes = {}
    results: dict[frozenset[tuple[str, str | None]], Any] = {}
    for entry in request.entries:
        names = {each.entity_type: each.entity_name for each in entry.entity}
        key = frozenset(names.items())
        try:
            if key in results:
                raise KafkaError(ErrorCode.INVALID_REQUEST, "The request contains this entity more than once.")
            results[key] = Result(entity=entities(names))
            changes |= changes_of(names, entry.ops)
        except KafkaError as error:
            results[key] = rejected(names, error)
    if changes and not request.validate_only:
        await ctx.cluster.security.change(quotas=pack_quotas(changes))
    return Response(entries=list(results.values()))


@API.on_error
def error_response(request: Any, error: KafkaError, version: int) -> Any:
    named = [{each.entity_type: each.entity_name for each in entry.entity} for entry in request.entries]
    return Response(entries=[rejected(names, error) for names in named])


def changes_of(names: dict[str, str | None], operations: Any) -> Changes:
    """Return the changed quotas of one entity; None removes one. Raise INVALID_REQUEST if one of them is not valid."""
    entity = entity_of(names)
    if len({each.key for each in operations}) < len(operations):
        raise KafkaError(ErrorCode.INVALID_REQUEST, "The request contains a quota of this entity more than once.")
    for each in operations:
        if not each.remove:
            check_quota(entity, each.key, each.value)
    return {(entity, each.key): None if each.remove else each.value for each in operations}


def entities(names: dict[str, str | None]) -> list[Any]:
    return [Entity(kind, name) for kind, name in in_kafka_order(names)]


def rejected(names: dict[str, str | None], error: KafkaError) -> Any:
    return Result(error_code=error.code, error_message=error.message, entity=entities(names))
