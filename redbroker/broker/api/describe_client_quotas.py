"""DescribeClientQuotas: Returns the quotas that match a filter.

* A filter has at most one component per type (`user`, `client-id`, `ip`): 0 matches one name, 1 the default, and 2 all
  names and the default. An entity must match all components. With `strict`, it must not have other types.
* Without components, all quotas match. With `strict`, none does.
* An unknown type is UNSUPPORTED_VERSION. Other errors are INVALID_REQUEST, for example `ip` with another type.
* v1 is flexible.
"""

from __future__ import annotations

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.config_resources import invalid
from redbroker.security.permissions import Permission
from redbroker.security.quotas import KINDS, in_kafka_order, names_of, unpack_quotas

API = api(
    key=48,
    name="DescribeClientQuotas",
    versions="0-1",
    flexible="1+",
    request_permission=Permission.DESCRIBE_CONFIGS_CLUSTER,
    request="""
        components       []
            entity_type  str
            match_type   i8
            match        str   0+  ?0+
        strict           bool
    """,
    response="""
        throttle_time_ms i32
        error_code       i16
        error_message    str   0+  ?0+ =null
        entries          []    0+  ?0+
            entity       []
                entity_type str
                entity_name str 0+ ?0+
            values       []
                key      str
                value    f64
    """,
)


Response = API.Response
Entry = API.response.struct("entries")
Entity = API.response.struct("entries.entity")
Value = API.response.struct("entries.values")

EXACT, DEFAULT, ANY = range(3)
Filter = dict[str, tuple[int, str | None]]
"""The match type and the name by type of entity."""


@API
async def describe_client_quotas(request: Any, ctx: RequestContext) -> Any:
    wanted = checked(request.components)
    entries = []
    for entity, values in unpack_quotas(ctx.engine.security.quotas).items():
        names = names_of(entity)
        if matches(names, wanted, request.strict):
            quotas = [Value(key, value) for key, value in in_kafka_order(values)]
            entries.append(Entry([Entity(kind, name) for kind, name in in_kafka_order(names)], quotas))
    return Response(entries=entries)


@API.on_error
def error_response(request: Any, error: KafkaError, version: int) -> Any:
    return Response(error_code=error.code, error_message=error.message, entries=None)


def checked(components: Any) -> Filter:
    """Return the components by type, or raise an error as Kafka does."""
    wanted: Filter = {}
    for each in components:
        kind = each.entity_type[:100]
        if not kind:
            raise invalid("Invalid empty entity type.")
        if kind in wanted:
            raise invalid(f"Entity type {kind} cannot appear more than once in the filter.")
        if kind not in KINDS:
            raise KafkaError(ErrorCode.UNSUPPORTED_VERSION, f"Unsupported entity type {kind}")
        if each.match_type not in (EXACT, DEFAULT, ANY):
            raise invalid(f"Unknown match type {each.match_type}")
        if (each.match_type == EXACT) == (each.match is None):
            raise invalid("Only the exact match type has a match string, and it must not be null.")
        wanted[kind] = each.match_type, each.match
    if "ip" in wanted and len(wanted) > 1:
        raise invalid("The IP filter component cannot be used with a user or client-id component.")
    return wanted


def matches(names: dict[str, str | None], wanted: Filter, strict: bool) -> bool:
    """Return True if an entity matches all components of the filter."""
    if strict and names.keys() != wanted.keys():
        return False
    return all(
        kind in names and (match_type == ANY or names[kind] == name) for kind, (match_type, name) in wanted.items()
    )
