"""A connection to one broker that is opened, and logs in, whenever a request needs that."""

from __future__ import annotations

import asyncio
import math
import ssl
import time
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from redbroker import __version__
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.timeouts import timeout
from redbroker.remote.channel import BROKEN, Channel
from redbroker.remote.login import log_in

if TYPE_CHECKING:
    from redbroker.remote.target import Address, Target

LOGIN_S = 20.0
RENEW_AT = 0.8
"""After this part of the time of a login, it is repeated before the next request (KIP-368)."""
RECONNECT_S = 0.05
"""For so long after a failed attempt, requests fail with its error."""
LOGIN_AGAIN_S = 2.0
DRAINED_S = 0.01


class Lane:
    """The broker receives its requests in the order of the calls.

    If a service `has_logged_in` before, a rejected login counts as an outage: its file may get the new password soon.
    """

    def __init__(self, target: Target, address: Address, has_logged_in: Callable[[], bool]) -> None:
        self._target = target
        self._address = address
        self._has_logged_in = has_logged_in
        self.used_s = time.monotonic()
        self.channel: Channel | None = None
        self._turn = asyncio.Lock()
        self._waiting = 0
        self._valid_until_s = math.inf
        self._failure: tuple[float, KafkaError] | None = None
        self._is_closed = False

    @property
    def load(self) -> int:
        """The requests without a response."""
        return self._waiting + (len(self.channel.in_flight) if self.channel else 0)

    async def ask(self, name: str, limit_s: float, fields: Mapping[str, Any]) -> Any:
        """Return the response. Raises NETWORK_EXCEPTION if there is none."""
        self._waiting = self._waiting + 1
        self.used_s = time.monotonic()
        try:
            try:
                async with self._turn:
                    response = (await self._ready()).ask(name, limit_s, **fields)
            finally:
                self._waiting -= 1
            return await response
        except BROKEN as error:
            self._disconnect_if_broken()
            what = "does not respond" if isinstance(error, TimeoutError) else "has closed the connection"
            raise KafkaError(ErrorCode.NETWORK_EXCEPTION, f"{self._address} {what}.") from None

    def close(self) -> None:
        """Close it for good."""
        self._is_closed = True
        self._disconnect()

    def _disconnect(self) -> None:
        if self.channel is not None:
            self.channel.close()
        self.channel = None

    def _disconnect_if_broken(self) -> None:
        if self.channel is not None and self.channel.failure is not None:
            self.channel = None

    async def _ready(self) -> Channel:
        self._disconnect_if_broken()
        if (channel := self.channel) is not None and time.monotonic() < self._valid_until_s:
            return channel
        if self._failure and time.monotonic() < self._failure[0]:
            raise KafkaError(self._failure[1].code, self._failure[1].message)
        while channel and channel.in_flight:  # noqa: ASYNC110 - their futures may be cancelled; each has a time limit
            await asyncio.sleep(DRAINED_S)
        target = self._target
        password = target.password() if target.mechanism else ""
        try:
            if channel is None:
                async with timeout(target.connect_s):
                    channel = self.channel = await Channel.open(*self._address, target.tls, target.client_id)
                    if self._is_closed:
                        raise EOFError
                    await channel.greet(__version__)
            await self._log_in(channel, password)
        except (*BROKEN, KafkaError) as error:
            if not isinstance(error, KafkaError):
                error = KafkaError(ErrorCode.NETWORK_EXCEPTION, f"{self._address} {self._reason(error, channel)}")
            code = error.code
            pause_s = RECONNECT_S
            if code is ErrorCode.SASL_AUTHENTICATION_FAILED and self._has_logged_in():
                code = ErrorCode.NETWORK_EXCEPTION
                pause_s = LOGIN_AGAIN_S
            self._failure = time.monotonic() + pause_s, KafkaError(code, target.worded(error.message))
            self._disconnect()
            raise self._failure[1] from None
        except BaseException:
            self._disconnect()
            raise
        return channel

    async def _log_in(self, channel: Channel, password: str) -> None:
        target = self._target
        lifetime_ms = 0
        async with timeout(LOGIN_S):
            if target.mechanism:
                lifetime_ms = await log_in(channel, target.mechanism, target.user, password)
            else:
                await channel.ask("metadata", topics=[])  # a listener that needs a login closes the connection
        self._valid_until_s = time.monotonic() + RENEW_AT * lifetime_ms / 1_000 if lifetime_ms else math.inf

    def _reason(self, error: Exception, channel: Channel | None) -> str:
        """Why a connection could not begin, and the usual fix."""
        tls = self._target.tls is not None
        login = bool(self._target.mechanism)
        if isinstance(error, ssl.SSLCertVerificationError):
            fix = "name its CA with --ca-file, and use a host name of the certificate"
            return f"has a certificate that cannot be trusted: {error.verify_message.rstrip('.')}; fix: {fix}"
        if self._has_logged_in() and self._address in self._target.addresses:  # so the settings are right
            return "cannot be reached"
        if isinstance(error, TimeoutError):
            return "does not respond; fix: check that it is the Kafka port of a worker"
        if channel is None and not isinstance(error, ssl.SSLError | ConnectionResetError):
            reason = "nothing listens there" if isinstance(error, ConnectionRefusedError) else error
            own = "the address" if self._address in self._target.addresses else "the address that the broker advertises"
            return f"cannot be reached: {reason}; fix: check {own}"
        if channel is None:
            fix = f"if you trust the network, write {'sasl_' * login}plaintext:// before the address"
            return f"is no Kafka port, or it has no TLS; fix: {fix}"
        if channel.versions and not login:
            return "needs a login; fix: add --user NAME before the command"
        if tls:
            return "has closed the connection; fix: check that it is a Kafka port, and if it needs one, --cert-file"
        return f"is no Kafka port, or it needs TLS; fix: write {'sasl_' * login}ssl:// before the address"
