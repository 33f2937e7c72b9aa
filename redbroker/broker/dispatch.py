"""Process one request: decode its frame, check its permission, call the handler, and encode the response.

This module does not know sockets. `connection.py` is responsible for order, concurrency and flow control. Errors:

    malformed frame, unknown API, unsupported version     raise `CloseConnection`, as Kafka does
    KafkaError for the whole request                      return the `error_response` of the API
    any other exception                                   the same with UNKNOWN_SERVER_ERROR, and log the traceback
"""

import asyncio
import logging
from collections.abc import Mapping
from time import perf_counter
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import APIS, Api, Codec, ErrorFields, find_api, import_api
from redbroker.broker.authorizer import CLUSTER_NAME
from redbroker.broker.extensions import FeatureApi
from redbroker.broker.logins.login import Login
from redbroker.broker.old_clients import reject_old_client
from redbroker.broker.request_context import Broker, RequestContext
from redbroker.broker.session import CloseConnection, Session
from redbroker.broker.state.connection_state import ConnectionState
from redbroker.engine.metadata.creators import CREATOR
from redbroker.wire.frame import (
    RESPONSE_FRAME_HEAD,
    RESPONSE_HEAD,
    SIZE,
    Buffer,
    peek_request_header,
    read_request_header,
)
from redbroker.wire.primitives import MalformedMessage

log = logging.getLogger(__name__)

LARGE_BYTES = 65_536
"""A larger request without records may contain many thousand items."""
JOIN_BYTES = 32_768
"""Smaller segments are joined, because the socket sends one large segment faster than many small ones."""
AUTHORIZATION_ERRORS = frozenset(
    {
        ErrorCode.CLUSTER_AUTHORIZATION_FAILED,
        ErrorCode.GROUP_AUTHORIZATION_FAILED,
        ErrorCode.TOPIC_AUTHORIZATION_FAILED,
        ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
    }
)
CONTROL_BYTES_MAX = 2_097_152
"""The default for the largest frame without records."""


COORDINATOR_APIS = frozenset(
    {
        "JoinGroup",
        "SyncGroup",
        "ConsumerGroupHeartbeat",
        "AddPartitionsToTxn",
        "AddOffsetsToTxn",
        "TxnOffsetCommit",
        "EndTxn",
    }
)
"""The requests that a stopping worker rejects with NOT_COORDINATOR, because clients retry them at once elsewhere.

It still serves the other requests for coordinators: an OffsetCommit can be the last request of a client, and producers
without transactions send InitProducerId to any worker. librdkafka repeats a Heartbeat only after its interval, so a
short session would end."""


class Request:
    """One decoded request. If `error` is set, it is the response, and the handler is not called.

    If `closes` is True after `respond`, the connection ends after this response. If the request `is_large`, its
    response is encoded in a thread, because this may take a second. `fetch_context` is set for a Fetch request
    that has begun on the fast path (`repeated/fetch.py`), which has already advanced its fetch session.
    """

    __slots__ = (
        "api",
        "body",
        "client_id",
        "closes",
        "codec",
        "correlation_id",
        "error",
        "fetch_context",
        "is_bare_token",
        "is_large",
        "throttle_ms",
        "version",
    )

    def __init__(
        self, api: Api, codec: Codec, version: int, correlation_id: int, client_id: str | None, body: Any
    ) -> None:
        self.api = api
        self.codec = codec
        self.version = version
        self.correlation_id = correlation_id
        self.client_id = client_id
        self.body = body
        self.error: KafkaError | None = None
        self.fetch_context: Any = None
        self.closes = False
        self.is_bare_token = False  # see `read_bare_token`
        self.is_large = False
        self.throttle_ms = 0  # the worker stops reading from the client for this time after the response


def read_request(
    frame: Buffer, feature_apis: Mapping[int, FeatureApi], control_bytes_max: int = CONTROL_BYTES_MAX
) -> Request:
    """Decode a request from its frame, which lacks the size field. Raise `CloseConnection` if it cannot be answered.

    Only requests that carry records may be larger than `control_bytes_max`. Other requests are expensive to decode:
    every two bytes may become 60 bytes of Python objects, and block the event loop for 2 µs.

    Byte fields of the request are views into the frame. Therefore the frame must not change while the request exists.
    """
    try:
        key, version, correlation_id = peek_request_header(frame)
        api = APIS.get(key) or find_api(key, feature_apis)
        if api is None:
            raise CloseConnection("unknown_api", f"API key {key} (version {version}) is unknown")
        if not api.low <= version <= api.high:
            reject_old_client(frame, api, version)
            return make_unsupported_request(api, version, correlation_id)
        if len(frame) > control_bytes_max and not api.has_records:
            raise CloseConnection("too_large", f"{api.name} in {len(frame)} bytes is above control_frame_bytes_max")
        codec = api.get_codec(version)
        header, body_start = read_request_header(frame, codec.flexible)
        body, _ = codec.decode(frame, body_start)
    except MalformedMessage as error:
        raise CloseConnection("malformed", f"a request of {len(frame)} bytes is malformed: {error}") from None
    request = Request(api, codec, version, correlation_id, client_id=header.client_id, body=body)
    request.is_large = len(frame) > LARGE_BYTES and not api.has_records
    return request


def read_bare_token(frame: Buffer) -> Request:
    """Return a SaslAuthenticate request for a frame that is only a message of a login's mechanism.

    So both forms of a login have the same checks, delays and metrics. The response is a bare token, too. That cannot
    carry an error, so a failure closes the connection without a response, as in Kafka.
    """
    api = import_api("sasl_authenticate")
    body = api.Request(auth_bytes=frame)
    request = Request(api, api.get_codec(0), version=0, correlation_id=0, client_id=None, body=body)
    request.is_bare_token = True
    return request


def make_unsupported_request(api: Api, version: int, correlation_id: int) -> Request:
    """Return a request that is answered with UNSUPPORTED_VERSION, in the fallback version of its API.

    Raise `CloseConnection` if the API has no fallback version.
    """
    if api.fallback is None:
        raise CloseConnection("unsupported_version", f"{api.name} version {version} is not supported")
    request = Request(api, api.get_codec(api.fallback), api.fallback, correlation_id, client_id=None, body=None)
    request.error = KafkaError(ErrorCode.UNSUPPORTED_VERSION, f"{api.name} version {version} is not supported.")
    return request


async def respond(
    request: Request,
    broker: Broker,
    session: Session,
    connection: ConnectionState | None = None,
    login: Login | None = None,
) -> list[Any] | None:
    """Check the permission for a request, call its handler, and return the frame of the response as segments.

    Return None if the client expects no response (acks=0). An exception of the handler becomes an error response; if
    the API has none, this raises `CloseConnection`. This also counts the request in the metrics, and sets
    `request.throttle_ms` and `request.closes` for the connection.

    It is one function because it runs for every request, and each further coroutine would cost time.
    """
    started_s = perf_counter()
    api = request.api
    ctx = RequestContext(
        broker,
        api=api.name,
        version=request.version,
        client_id=request.client_id,
        session=session,
        connection=connection or ConnectionState(),
        login=login,
    )
    ctx.fetch_context = request.fetch_context  # set if the fast path has already advanced the fetch session
    is_super_user = session.user_or_machine in broker.settings.super_users
    # The engine reads this to count the topics, groups and the like that each user creates.
    CREATOR.set((session.user_or_machine, is_super_user))
    try:
        if request.error is not None:
            raise request.error
        if broker.leaving:
            redirect_to_other_worker(request)
        if api.request_permission is not None:
            resource_name = getattr(request.body, api.resource_field) if api.resource_field else CLUSTER_NAME
            ctx.require_for_request(api.request_permission, resource_name)
        assert api.handler is not None
        if broker.quotas.active:
            response = await broker.quotas.respond(api.handler, request.body, ctx, produces=api.pipelined)
        else:
            response = await api.handler(request.body, ctx)
        if request.is_large:
            segments = await asyncio.to_thread(encode_response, request, response)
        else:
            segments = encode_response(request, response)
        error_code = find_first_error(response, api.error_fields) if ctx.error_code is None else ctx.error_code
    except KafkaError as error:
        log_key = (session.user_or_machine, api.name, error.code)
        broker.failed_log.add(log_key, logging.INFO, "%s failed: %s", describe_request(request, session), error)
        error_code = error.code
        if request.is_large:
            segments = await asyncio.to_thread(encode_error, request, error, ctx.throttle_ms)
        else:
            segments = encode_error(request, error, ctx.throttle_ms)
        if error_code in AUTHORIZATION_ERRORS:
            ctx.slow_down()
    except Exception as unexpected:
        log.exception("%s failed unexpectedly: %r", describe_request(request, session), unexpected)
        error_code = ErrorCode.UNKNOWN_SERVER_ERROR
        segments = encode_error(request, KafkaError(error_code, "The server failed unexpectedly. See its log."))
    request.throttle_ms = ctx.throttle_ms
    request.closes = ctx.closes or (request.is_bare_token and segments is None)
    broker.metrics.get_request_stats(api.name).count_requests(error_code, perf_counter() - started_s)
    return segments


def redirect_to_other_worker(request: Request) -> None:
    """Send a client away from this stopping worker, by raising a not-leader or not-coordinator error.

    The client then looks up the new leader or coordinator, and retries there. This raises only for Produce and
    `COORDINATOR_APIS`. For other requests it returns, and they are served as usual. That includes Fetch, because
    consumers would pause after an error. It also includes Produce with acks=0 and the heartbeat with which a member
    leaves its group, because clients do not retry these.
    """
    member_leaves = getattr(request.body, "member_epoch", 0) < 0  # a negative epoch means "leave" (KIP-848)
    if request.api.name in COORDINATOR_APIS and not member_leaves:
        raise KafkaError(ErrorCode.NOT_COORDINATOR, "This worker stops.")
    if request.api.name in ("Produce", "ProduceDelayed") and request.body.acks != 0:
        raise KafkaError(ErrorCode.NOT_LEADER_OR_FOLLOWER, "This worker stops.")


def find_first_error(response: Any, fields: ErrorFields) -> int:
    """Return the first error code in a response, or in a part of it. Return 0 if there is none.

    `fields` says where to look, as pairs of a field's name and its nested fields. A field without nested fields is an
    error code. Any other is a list, such as the topics, whose items are searched in the same way.
    """
    for name, nested_fields in fields:
        value = getattr(response, name, None)
        if not value:
            continue
        if not nested_fields:
            return int(value)
        for item in value:
            if error_code := find_first_error(item, nested_fields):
                return error_code
    return 0


def encode_response(request: Request, response: Any) -> list[Any] | None:
    """Return the frame of a response as segments, or None if `response` is None.

    `response` is a message, or a body that is already encoded: `bytes`, or a list of segments.
    """
    if response is None:
        return None
    if request.is_bare_token:  # an old form of SASL, without a Kafka header: it cannot carry an error
        return None if response.error_code else [SIZE.pack(len(response.auth_bytes)) + response.auth_bytes]
    segments: list[Any] = [b""]  # a placeholder for the header, which needs the size of the body
    if type(response) is bytes:
        segments.append(response)
    elif type(response) is list:
        segments += response
    else:
        request.codec.encode(response, segments.append)
    nbytes = RESPONSE_HEAD.size + sum(map(len, segments))
    if request.codec.flexible and not request.api.plain_header:
        # This header has one more byte: the number of its tagged fields, 0.
        segments[0] = RESPONSE_FRAME_HEAD.pack(nbytes + 1, request.correlation_id) + b"\0"
    else:
        segments[0] = RESPONSE_FRAME_HEAD.pack(nbytes, request.correlation_id)
    return [b"".join(segments)] if nbytes < JOIN_BYTES else join_small_segments(segments)


def join_small_segments(segments: list[Any]) -> list[Any]:
    """Return the same bytes with each run of small segments joined into one. Large segments are not copied."""
    result: list[Any] = []
    small_segments: list[Any] = []
    for segment in segments:
        if len(segment) < JOIN_BYTES:
            small_segments.append(segment)
            continue
        if small_segments:
            result.append(b"".join(small_segments))
        result.append(segment)
        small_segments = []
    if small_segments:
        result.append(b"".join(small_segments))
    return result


def encode_error(request: Request, error: KafkaError, throttle_ms: int = 0) -> list[Any] | None:
    """Return the frame of the response to a failed request. Raise `CloseConnection` if its API has none."""
    if request.api.error_response is None:
        raise CloseConnection("no_refusal", f"{request.api.name} has no response for {error.code.name}")
    response = request.api.error_response(request.body, error, request.version)
    if throttle_ms and hasattr(response, "throttle_time_ms"):
        response.throttle_time_ms = throttle_ms
    return encode_response(request, response)


def describe_request(request: Request, session: Session) -> str:
    """Return the request and its client for the log. The client id is quoted and cut."""
    return (
        f"{request.api.name} v{request.version} correlation_id={request.correlation_id}"
        f" client_id={(request.client_id or '')[:100]!r} from {session.host}"
    )
