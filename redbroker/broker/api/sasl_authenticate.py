"""SaslAuthenticate: Passes one message of the login's mechanism, and returns the response to it.

* After a failed login, the connection is closed. The response is the same for all reasons.
* v1 adds the lifetime of the session: the client must log in again before (KIP-368). v2 is flexible.
"""

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext

API = api(
    key=36,
    name="SaslAuthenticate",
    versions="0-2",
    flexible="2+",
    delayable=True,
    request="""
        auth_bytes          bytes
    """,
    response="""
        error_code          i16
        error_message       str   0+  ?0+ =null
        auth_bytes          bytes
        session_lifetime_ms i64   1+
    """,
)


@API
async def sasl_authenticate(request: Any, ctx: RequestContext) -> Any:
    """Run one step of the SASL exchange, and return the server's message. A failed login closes the connection."""
    login = ctx.login
    if login is None:
        raise KafkaError(
            ErrorCode.ILLEGAL_SASL_STATE, "This listener requires no login. Set security.protocol without SASL."
        )
    try:
        auth_bytes, lifetime_ms = await login.authenticate(bytes(request.auth_bytes))
    finally:
        ctx.closes = login.failed
    return API.Response(auth_bytes=auth_bytes, session_lifetime_ms=lifetime_ms)
