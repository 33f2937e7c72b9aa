"""ApiVersions: Returns the APIs and versions that the worker supports. It is the first request of every client.

* An unsupported version of this API is UNSUPPORTED_VERSION. The response has the format of v0 and still contains the
  supported versions, so that the client can choose another one. The response header is always v0 (KIP-511).
* v3 adds the name and version of the client's software. Invalid ones are INVALID_REQUEST.
* v3 adds features (KIP-584). Java clients use KIP-848 only if the feature group.version is 1, and the second protocol
  of transactions (KIP-890) only if transaction.version is 2. Ranges that begin at 0 begin at 1 before v4 (KIP-1022).
* A level is finalized when all workers support it, because clients may send their requests to any of them.
* The feature metadata.version has the level of Kafka 4.4. Tools read it to learn which version of Kafka they can use.
* v5 adds the cluster id and node id that the client expects. If this worker has others, the error is
  REBOOTSTRAP_REQUIRED, and the client connects to its bootstrap servers again (KIP-1242).
* RedBroker's own APIs are only listed for its own command. Some clients cannot read keys that they do not know.
"""

import functools
import re
from collections.abc import Mapping
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.api_index import INDEX, Entry
from redbroker.broker.extensions import FeatureApi
from redbroker.broker.request_context import RequestContext
from redbroker.engine.metadata.features import FEATURES, Levels

API = api(
    key=18,
    name="ApiVersions",
    versions="0-5",
    flexible="3+",
    fallback=0,
    plain_header=True,
    request="""
        client_software_name            str  3+
        client_software_version         str  3+
        cluster_id                      str  5+  ?5+ =null
        node_id                         i32  5+  =-1
    """,
    response="""
        error_code                      i16
        api_keys                        []
            api_key                     i16
            min_version                 i16
            max_version                 i16
        throttle_time_ms                i32  1+
        supported_features              []   3+  #0
            name                        str  3+
            min_version                 i16  3+
            max_version                 i16  3+
        finalized_features_epoch        i64  3+  #1  =-1
        finalized_features              []   3+  #2
            name                        str  3+
            max_version_level           i16  3+
            min_version_level           i16  3+
        zk_migration_ready              bool 3+  #3
    """,
)
Response = API.Response
Key = API.response.struct("api_keys")
Supported = API.response.struct("supported_features")
Finalized = API.response.struct("finalized_features")

ZERO_LEVEL_SINCE = 4

METADATA_VERSION = "metadata.version"
"""The format of Kafka's metadata log. Workers have no such log, so they need not agree on a level, and publish none."""
METADATA_LEVEL_MIN = 7  # 3.3-IV3, the lowest that Kafka 4.4 supports
METADATA_LEVEL = 33  # that of a new cluster of Kafka 4.4

OWN_KEYS = 21_058
"""The first key of RedBroker's own APIs. It is "RB" in ASCII."""
OWN_SOFTWARE = "redbroker"
"""The name of the client software that uses RedBroker's own APIs."""
UNKNOWN_NODE = -1
SOFTWARE_SINCE = 3
SOFTWARE_PATTERN = re.compile(r"[a-zA-Z0-9](?:[a-zA-Z0-9\-.]*[a-zA-Z0-9])?")  # Kafka's own pattern


type Advertised = tuple[int, int, int]
"""The key of an API, and its lowest and highest version."""

KAFKA_APIS = tuple((key, entry.low, entry.high) for key, entry in INDEX.items() if key < OWN_KEYS)


def list_all_apis(feature_apis: Mapping[int, FeatureApi]) -> tuple[Advertised, ...]:
    """Return the APIs of Kafka, RedBroker's own, and those of features, in the order of their keys."""
    entries: dict[int, Entry | FeatureApi] = {**INDEX, **feature_apis}
    return tuple(sorted((key, entry.low, entry.high) for key, entry in entries.items()))


@functools.cache
def encode_response(version: int, levels: Levels, apis: tuple[Advertised, ...]) -> bytes:
    """Return the encoded response. It is cached for each version, level of features and list of APIs."""
    body: list[Any] = []
    response = Response(api_keys=[Key(*advertised) for advertised in apis], **build_feature_fields(version, levels))
    API.get_codec(version).encode(response, body.append)
    return b"".join(body)


def build_feature_fields(version: int, levels: Levels) -> dict[str, Any]:
    """Return the response's fields about features. `levels` has each feature's level that all workers support.

    A client that asks several workers uses the response with the highest `finalized_features_epoch`. The sum of the
    levels serves as this epoch, because it grows whenever a level rises.
    """
    # Before v4, clients do not accept a range of levels that begins at 0 (KIP-1022).
    lowest_level = 0 if version >= ZERO_LEVEL_SINCE else 1
    supported = [Supported(name=name, min_version=lowest_level, max_version=level) for name, level in FEATURES]
    supported.append(Supported(name=METADATA_VERSION, min_version=METADATA_LEVEL_MIN, max_version=METADATA_LEVEL))
    finalized = [(name, level) for name, level in levels if level]
    finalized.append((METADATA_VERSION, METADATA_LEVEL))
    return {
        "supported_features": supported,
        "finalized_features_epoch": sum(level for _, level in levels),
        "finalized_features": [
            Finalized(name=name, min_version_level=level, max_version_level=level) for name, level in finalized
        ],
    }


@API
async def api_versions(request: Any, ctx: RequestContext) -> bytes:
    """Check the client's software name and the node that it expects, and return the response, already encoded."""
    if ctx.version >= SOFTWARE_SINCE:
        for value in (request.client_software_name, request.client_software_version):
            if not SOFTWARE_PATTERN.fullmatch(value):
                raise KafkaError(ErrorCode.INVALID_REQUEST, "The client software name or version is malformed.")
    check_destination(request.cluster_id, request.node_id, ctx)
    levels = ctx.engine.workers.levels()
    is_own_client = request.client_software_name == OWN_SOFTWARE
    ctx.connection.is_sdk = is_own_client  # the SDK itself reports its traffic, and commits where it begins
    apis = list_all_apis(ctx.broker.extensions.apis) if is_own_client else KAFKA_APIS
    return encode_response(ctx.version, levels, apis)


def check_destination(cluster_id: str | None, node_id: int, ctx: RequestContext) -> None:
    """Raise KafkaError if the client expects to be connected to another cluster or node (KIP-1242).

    A client without an expectation sends None and `UNKNOWN_NODE`. A worker that drains has `UNKNOWN_NODE` as its own
    id, and accepts any expected node id.
    """
    if cluster_id is None and node_id == UNKNOWN_NODE:
        return
    if cluster_id is None or node_id == UNKNOWN_NODE:
        raise KafkaError(ErrorCode.INVALID_REQUEST, "The cluster id and the node id must both be set, or neither.")
    actual_node_id = ctx.broker.node_id
    is_other_node = actual_node_id not in (node_id, UNKNOWN_NODE)
    if cluster_id != ctx.engine.cluster_id or is_other_node:
        raise KafkaError(
            ErrorCode.REBOOTSTRAP_REQUIRED,
            f"The client expects node {node_id} of cluster {cluster_id[:100]!r} at this address, but this is node"
            f" {actual_node_id} of cluster {ctx.engine.cluster_id!r}.",
        )


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return the error. With UNSUPPORTED_VERSION, also list the supported versions, so that the client can retry."""
    apis = KAFKA_APIS if error.code is ErrorCode.UNSUPPORTED_VERSION else ()
    return Response(error_code=error.code, api_keys=[Key(*advertised) for advertised in apis])
