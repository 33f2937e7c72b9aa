"""UpdateFeatures: Accepts the level that a feature has, and rejects all others (KIP-584).

* A feature always has the highest level that all workers support. So success means that ApiVersions has this level
  (docs/internals/decisions/0037).
* The checks are Kafka's, in its order. The first error is INVALID_UPDATE_VERSION for the whole request.
* If a feature occurs twice, its last level counts.
* v1 adds the type of the update, and `validate_only`, which changes no answer. v2 has no result for each feature.
"""

from __future__ import annotations

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.engine.metadata.features import FEATURES, common_levels
from redbroker.security.permissions import Permission

API = api(
    key=57,
    name="UpdateFeatures",
    versions="0-2",
    flexible="0+",
    request_permission=Permission.ALTER_CLUSTER,
    request="""
        timeout_ms       i32   0+  =60000
        feature_updates  []
            feature      str
            max_version_level i16
            allow_downgrade bool 0
            upgrade_type i8    1+  =1
        validate_only    bool  1+
    """,
    response="""
        throttle_time_ms i32
        error_code       i16
        error_message    str   0+  ?0+ =null
        results          []    0-1
            feature      str
            error_code   i16
            error_message str  0+  ?0+ =null
    """,
)
Response = API.Response
Result = API.response.struct("results")
UPGRADE = 1
SAFE_DOWNGRADE = 2
UNSAFE_DOWNGRADE = 3


@API
async def update_features(request: Any, ctx: RequestContext) -> Any:
    updates = {each.feature: each for each in request.feature_updates}
    for name, update in updates.items():
        if reason := problem(update, ctx):
            message = f"Invalid update version {update.max_version_level} for feature {name[:249]}. {reason}"
            raise KafkaError(ErrorCode.INVALID_UPDATE_VERSION, message)
    return Response(results=[Result(each.feature) for each in request.feature_updates])


def problem(update: Any, ctx: RequestContext) -> str | None:
    """Return why an update is rejected, or None if the feature has this level."""
    name = update.feature
    level = update.max_version_level
    live = ctx.engine.workers.live()
    supported = dict(FEATURES)
    if update.upgrade_type not in (UPGRADE, SAFE_DOWNGRADE, UNSAFE_DOWNGRADE):
        return f"{update.upgrade_type} is not a type of update."
    if level < 0:
        return "A level cannot be less than 0."
    if name not in supported:
        return f"RedBroker does not have this feature. It has {', '.join(supported)}."
    if level > supported[name]:
        return f"This version of RedBroker supports the levels 0-{supported[name]}."
    if older := [worker for worker in live if dict(worker.features).get(name, 0) < level]:
        return f"The worker {older[0]} does not support it; fix: update all workers. The level then rises by itself."
    current = dict(common_levels(worker.features for worker in live))[name]
    if level < current:
        return f"The level stays {current}: a feature always has the highest level that all workers support."
    return None
