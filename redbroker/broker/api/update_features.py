"""UpdateFeatures: Accepts the level that a feature has, and rejects all others (KIP-584).

* A feature always has the highest level that all workers support. So success means that ApiVersions has this level
  (docs/internals/decisions/0037).
* The checks are Kafka's, in its order. The first error is INVALID_UPDATE_VERSION for the whole request.
* If a feature occurs twice, its last level counts.
* v1 adds the type of the update, and `validate_only`, which changes nothing. v2 has no result for each feature.
"""

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.api.api_versions import METADATA_LEVEL, METADATA_VERSION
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
    """Succeed if each feature already has the requested level, and otherwise raise. No level is ever changed."""
    updates = {update.feature: update for update in request.feature_updates}
    for name, update in updates.items():
        if reason := find_update_problem(update, ctx):
            message = f"Invalid update version {update.max_version_level} for feature {name[:249]}. {reason}"
            raise KafkaError(ErrorCode.INVALID_UPDATE_VERSION, message)
    return Response(results=[Result(update.feature) for update in request.feature_updates])


def find_update_problem(update: Any, ctx: RequestContext) -> str | None:
    """Return why the update of a feature is rejected, or None if the feature already has the requested level."""
    name = update.feature
    level = update.max_version_level
    live_workers = ctx.engine.workers.live()
    supported_levels = dict(FEATURES)
    if update.upgrade_type not in (UPGRADE, SAFE_DOWNGRADE, UNSAFE_DOWNGRADE):
        return f"{update.upgrade_type} is not a type of update."
    if level < 0:
        return "A level cannot be less than 0."
    if name == METADATA_VERSION:
        if level == METADATA_LEVEL:
            return None
        return f"The level stays {METADATA_LEVEL}: it only shows the version of Kafka that RedBroker behaves like."
    if name not in supported_levels:
        return f"RedBroker does not have this feature. It has {', '.join(supported_levels)}, {METADATA_VERSION}."
    if level > supported_levels[name]:
        return f"This version of RedBroker supports the levels 0-{supported_levels[name]}."
    for worker in live_workers:
        worker_level = dict(worker.features).get(name, 0)
        if worker_level < level:
            return f"The worker {worker} does not support it; fix: update all workers. The level then rises by itself."
    current_levels = dict(common_levels(worker.features for worker in live_workers))
    current_level = current_levels[name]
    if level < current_level:
        return f"The level stays {current_level}: a feature always has the highest level that all workers support."
    return None
