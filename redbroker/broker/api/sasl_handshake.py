"""SaslHandshake: Begins a login with one of the mechanisms that the listener offers.

* The response always has the list of mechanisms, because some clients look for theirs in it.
* After v0, the messages of the mechanism are bare tokens: each has a size, but no Kafka header. kafka-python 2.0 and
  older versions of sarama log in this way. After v1, the messages are in SaslAuthenticate requests.
"""

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext

API = api(
    key=17,
    name="SaslHandshake",
    versions="0-1",
    flexible=None,
    request="""
        mechanism        str
    """,
    response="""
        error_code       i16
        mechanisms       []str
    """,
)


@API
async def sasl_handshake(request: Any, ctx: RequestContext) -> Any:
    """Begin a login with the client's SASL mechanism, and return the mechanisms that the listener offers.

    If the login cannot begin, the connection is closed after the response.
    """
    if ctx.login is None:
        raise KafkaError(ErrorCode.ILLEGAL_SASL_STATE)
    code = ctx.login.begin(request.mechanism, bare_tokens=ctx.version == 0)
    ctx.closes = ctx.login.failed
    return API.Response(error_code=code, mechanisms=ctx.login.mechanisms)
