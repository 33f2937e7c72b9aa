"""StoreDeclarations: Stores the types that an app of the SDK sends and reads. Kafka does not have this API.

* It needs Write or Read on any topic. The audit log has no line about it, because the user has asked for nothing.
* It leaves out the topics and groups that the client may not use in this way.
* It replaces only what the same user has stored. The response names the shapes that this user has not stored yet.
"""

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.api.store_service_report import is_permitted
from redbroker.broker.request_context import RequestContext
from redbroker.engine.reports import declarations
from redbroker.engine.reports.service_reports import Flow
from redbroker.security.permissions import Permission

API = api(
    key=21_075,
    name="StoreDeclarations",
    versions="0",
    flexible="0+",
    resource_permissions=(Permission.WRITE_TOPIC, Permission.READ_TOPIC, Permission.READ_GROUP),
    request="""
        manifest          bytes
        sent_topics       []str
        shapes            []
            text          bytes
    """,
    response="""
        throttle_time_ms  i32
        error_code        i16
        error_message     str  0+  ?0+ =null
        missing_shapes    []str
    """,
)

TOPIC_CHARACTERS_MAX = 249


@API
async def store_declarations(request: Any, ctx: RequestContext) -> Any:
    """Store which types an app sends and reads (its manifest) and their structures (shapes), for `redbroker check`.

    Topics and groups that the client may not use in this way are left out. The response names the shapes that this user
    has not stored yet.
    """
    if not (ctx.allows_any(Permission.WRITE_TOPIC) or ctx.allows_any(Permission.READ_TOPIC)):
        raise KafkaError(ErrorCode.TOPIC_AUTHORIZATION_FAILED)
    has_few_topics = len(request.sent_topics) <= declarations.SENT_TOPICS_MAX
    is_small = has_few_topics and len(request.manifest) <= declarations.MANIFEST_BYTES_MAX
    manifest = declarations.decode_manifest(bytes(request.manifest)) if is_small else None
    if manifest is None:
        raise KafkaError(ErrorCode.INVALID_REQUEST, "The declarations are malformed, or too large.")
    entries = tuple(entry for entry in manifest.entries if is_permitted(Flow(entry.topic, entry.group), ctx))
    sent_topics = [topic for topic in request.sent_topics if len(topic) <= TOPIC_CHARACTERS_MAX]
    missing_shapes = await declarations.store_declarations(
        ctx.engine.activity,
        manifest._replace(entries=entries),
        sent_topics=[topic for topic in sent_topics if is_permitted(Flow(topic), ctx)],
        shapes=[bytes(shape.text) for shape in request.shapes],
        owner=ctx.session.principal,
    )
    return API.Response(missing_shapes=missing_shapes)
