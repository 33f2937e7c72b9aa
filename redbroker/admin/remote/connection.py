"""The connection of a command to one worker. Each worker serves all requests, so another one can replace it."""

from __future__ import annotations

import asyncio
import codecs
import math
import ssl
import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

import orjson

from redbroker import __version__
from redbroker.admin.remote.channel import Channel, table
from redbroker.admin.remote.login import log_in
from redbroker.admin.remote.target import Address, Target
from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.timeouts import timeout
from redbroker.wire.primitives import MalformedMessage

if TYPE_CHECKING:
    from redbroker.security.rights import Right

RESPONSE_S = 20.0
"""The limit for a response. A worker that cannot reach Redis responds earlier."""
RETRY_S = 30.0
"""For so long, a request is repeated. So after a worker that hangs, another one still gets it."""
RENEW_AT = 0.8
"""After this part of the time of a login, the next request uses a new connection."""
OF_TOPICS = {
    ErrorCode.UNKNOWN_TOPIC_ID: "The topic {} was deleted meanwhile. If it exists again, repeat the command.",
    ErrorCode.NOT_LEADER_OR_FOLLOWER: "The worker cannot reach Redis for {}, or it stops.",
}
BROKEN = (OSError, EOFError, MalformedMessage, IndexError)


class PortConnection:
    """`password` is called for each login, because a token may have been replaced."""

    def __init__(self, target: Target, password: Callable[[], str], connect_s: float) -> None:
        self.target, self._password, self._connect_s = target, password, connect_s
        self._addresses = list(target.addresses)  # the one in use is the first
        self._channel: Channel | None = None
        self._valid_until_s = math.inf
        self._throttle_s = 0.0
        self._turn = asyncio.Lock()

    async def open(self) -> None:
        """Connect to the first worker that responds. Raises NETWORK_EXCEPTION with the reasons if there is none."""
        reasons = []
        for _ in range(len(self._addresses)):
            try:
                await self._connect(self._addresses[0])
                return
            except BROKEN as error:
                reasons.append(f"{self._addresses[0]} {self._reason(error)}")
                self.leave()
            except BaseException:
                self.close()
                raise
        raise KafkaError(ErrorCode.NETWORK_EXCEPTION, ". ".join(reasons))

    async def _connect(self, address: Address) -> None:
        target = self.target
        password = self._password() if target.mechanism else ""
        for name in ("api_versions", "sasl_handshake", "sasl_authenticate", "metadata"):
            table(name)
        codecs.lookup("idna")  # of host names; Python imports it for the first one
        async with timeout(self._connect_s):
            self._channel = Channel(*await asyncio.open_connection(*address, ssl=target.tls))
            await self._channel.greet(__version__)
        async with timeout(RESPONSE_S):
            lifetime_ms = target.mechanism and await log_in(self._channel, target.mechanism, target.user, password)
            workers = (await self._channel.ask("metadata", topics=[])).brokers
        self._valid_until_s = time.monotonic() + RENEW_AT * lifetime_ms / 1_000 if lifetime_ms else math.inf
        advertised = [Address(each.host, each.port) for each in workers]
        self._addresses = list(dict.fromkeys([address, *target.addresses, *advertised]))

    def _reason(self, error: Exception) -> str:
        """Why a connection could not begin, and the usual fix."""
        tls, login = self.target.tls is not None, bool(self.target.mechanism)
        if isinstance(error, ssl.SSLCertVerificationError):
            fix = "name its CA with --ca-file, and use a host name of the certificate"
            return f"has a certificate that cannot be trusted: {error.verify_message.rstrip('.')}; fix: {fix}"
        if isinstance(error, TimeoutError):
            return "does not respond; fix: check that it is the Kafka port of a worker"
        if self._channel is None and not isinstance(error, ssl.SSLError | ConnectionResetError):
            reason = "nothing listens there" if isinstance(error, ConnectionRefusedError) else error
            return f"cannot be reached: {reason}; fix: check the address"
        if self._channel is None:
            fix = f"if you trust the network, write {'sasl_' * login}plaintext:// before the address"
            return f"is no Kafka port, or it has no TLS; fix: {fix}"
        if self._channel.greeted and not login:
            return "needs a login; fix: add --user NAME before the command"
        if tls:
            return "has closed the connection; fix: check that it is a Kafka port, and if it needs one, --cert-file"
        return f"is no Kafka port, or it needs TLS; fix: write {'sasl_' * login}ssl:// before the address"

    def close(self) -> None:
        """Close the connection. The next request opens another one."""
        if self._channel is not None:
            self._channel.close()
        self._channel = None

    def leave(self) -> None:
        """Close the connection, and prefer the other workers."""
        self.close()
        self._addresses.append(self._addresses.pop(0))

    async def ask(self, name: str, /, **fields: Any) -> Any:
        """Return the response to a request that may be repeated; see `Channel.ask`."""
        backoff = Backoff(0.05, 1.0)
        return await backoff.retry(lambda: self._ask(name, fields), is_lost, within_s=RETRY_S)

    async def ask_once(self, name: str, /, **fields: Any) -> Any:
        """The same for a change that would fail the second time, or undo the change of another client."""
        await self.ask("metadata", topics=[])  # so that the connection is not one that the worker has closed
        try:
            return await self._ask(name, fields)
        except KafkaError as error:
            if is_lost(error):
                raise KafkaError(error.code, f"{error.message} The change may be stored: look first.") from None
            raise

    async def has_lost_login(self) -> bool:
        """Whether the workers reject the password that they have accepted before."""
        try:
            await self.ask("metadata", topics=[])
        except KafkaError as error:
            return error.code is ErrorCode.SASL_AUTHENTICATION_FAILED
        return False

    async def _ask(self, name: str, fields: dict[str, Any]) -> Any:
        table(name)
        async with self._turn:
            if time.monotonic() > self._valid_until_s:
                self.close()
            if self._channel is None:
                await self.open()
            assert self._channel is not None
            address = self._addresses[0]
            try:
                async with timeout(RESPONSE_S + self._throttle_s):
                    response = await self._channel.ask(name, **fields)
            except BROKEN as error:
                self.leave()
                what = "does not respond" if isinstance(error, TimeoutError) else "has closed the connection"
                raise KafkaError(ErrorCode.NETWORK_EXCEPTION, f"{address} {what}.") from None
            except asyncio.CancelledError:
                self.close()  # the next request would get this response
                raise
            self._throttle_s = getattr(response, "throttle_time_ms", 0) / 1_000
            return response

    async def report(
        self, kind: str, name: str = "", ranges: Iterable[tuple[int, int, int]] = (), /, **options: str
    ) -> Any:
        """One of the reports in `reports/index.py`."""
        wanted = [{"partition": number, "start": start, "end": end} for number, start, end in ranges]
        pairs = [{"name": key, "value": value} for key, value in options.items()]
        response = await self.ask("report", report=kind, name=name, ranges=wanted, options=pairs)
        return orjson.loads(checked(response).json)

    async def error(self, result: Any, right: Right, name: str) -> KafkaError | None:
        """The error of a result. If the client lacks the `right` on `name`, it says so: some APIs have no message."""
        if result.error_code == right.error_code:
            return await self.refusal(right, name)
        if result.error_code in OF_TOPICS and not getattr(result, "error_message", None):
            return KafkaError(ErrorCode(result.error_code), OF_TOPICS[result.error_code].format(name))
        return error_of(result)

    async def refusal(self, right: Right, name: str) -> KafkaError:
        """The error of a worker for a missing right."""
        principal = f"User:{self.target.user}" if self.target.user else await self.report("principal")
        return KafkaError(right.error_code, right.missing(principal, name))


def is_lost(error: KafkaError) -> bool:
    """Whether a request has no response."""
    return error.code is ErrorCode.NETWORK_EXCEPTION


def error_of(result: Any) -> KafkaError | None:
    """The error in a response, or in a part of it."""
    if not result.error_code:
        return None
    code = ErrorCode(result.error_code) if result.error_code in iter(ErrorCode) else ErrorCode.UNKNOWN_SERVER_ERROR
    return KafkaError(code, getattr(result, "error_message", None) or "")


def checked(result: Any) -> Any:
    """Return a response, or a part of it. Raise its error if it has one."""
    if error := error_of(result):
        raise error
    return result
