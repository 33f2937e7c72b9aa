"""DescribeClientQuotas: Returns the quotas that match a filter.

* A filter has at most one component per type (`user`, `client-id`, `ip`): 0 matches one name, 1 the default, and 2 all
  names and the default. An entity must match all components. With `strict`, it must not have other types.
* Without components, all quotas match. With `strict`, none does.
* An unknown type is UNSUPPORTED_VERSION. Other errors are INVALID_REQUEST, for example `ip` with another type.
* v1 is flexible.
"""

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.config_resources import build_request_error
from redbroker.security.permissions import Permission
from redbroker.security.quotas import ENTITY_FIELDS, get_entity_names, sort_in_kafka_order, unpack_quotas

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
EntityPart = API.response.struct("entries.entity")
Value = API.response.struct("entries.values")

EXACT, DEFAULT, ANY = range(3)
Filter = dict[str, tuple[int, str | None]]
"""The match type and the name by type of entity."""


@API
async def describe_client_quotas(request: Any, ctx: RequestContext) -> Any:
    """Return each entity that matches the filter of the request, with its quotas."""
    quota_filter = parse_filter(request.components)
    entries = []
    for entity, values in unpack_quotas(ctx.engine.security.quotas).items():
        names_by_type = get_entity_names(entity)
        if matches_filter(names_by_type, quota_filter, request.strict):
            quotas = [Value(key, value) for key, value in sort_in_kafka_order(values)]
            entity_parts = [EntityPart(entity_type, name) for entity_type, name in sort_in_kafka_order(names_by_type)]
            entries.append(Entry(entity_parts, quotas))
    return Response(entries=entries)


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return the response to a request that has failed as a whole."""
    return Response(error_code=error.code, error_message=error.message, entries=None)


def parse_filter(components: Any) -> Filter:
    """Return the match type and the name of each component, by entity type. Raise KafkaError where Kafka does."""
    quota_filter: Filter = {}
    for component in components:
        entity_type = component.entity_type[:100]  # cut, because error messages quote it
        if not entity_type:
            raise build_request_error("Invalid empty entity type.")
        if entity_type in quota_filter:
            raise build_request_error(f"Entity type {entity_type} cannot appear more than once in the filter.")
        if entity_type not in ENTITY_FIELDS:
            raise KafkaError(ErrorCode.UNSUPPORTED_VERSION, f"Unsupported entity type {entity_type}")
        if component.match_type not in (EXACT, DEFAULT, ANY):
            raise build_request_error(f"Unknown match type {component.match_type}")
        needs_match_string = component.match_type == EXACT
        has_match_string = component.match is not None
        if needs_match_string != has_match_string:
            raise build_request_error("Only the exact match type has a match string, and it must not be null.")
        quota_filter[entity_type] = component.match_type, component.match
    if "ip" in quota_filter and len(quota_filter) > 1:
        raise build_request_error("The IP filter component cannot be used with a user or client-id component.")
    return quota_filter


def matches_filter(names_by_type: dict[str, str | None], quota_filter: Filter, strict: bool) -> bool:
    """Return True if an entity matches all components of the filter. With `strict`, it must have no other types.

    `names_by_type` is the entity, for example `{"user": "alice"}`. In the entity and in the filter, the name None
    stands for the default entity of a type, such as the default user.
    """
    if strict and names_by_type.keys() != quota_filter.keys():
        return False
    for entity_type, (match_type, name) in quota_filter.items():
        if entity_type not in names_by_type:
            return False
        if match_type != ANY and names_by_type[entity_type] != name:
            return False
    return True
