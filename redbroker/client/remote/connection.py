"""A connection to one broker that is opened, and logs in, whenever a request needs that."""

import asyncio
import math
import ssl
import time
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.secret import Secret
from redbroker.base.tracebacks import release_frames
from redbroker.base.version import VERSION
from redbroker.client.remote.channel import CONNECTION_ERRORS, OLDEST_WORKER, ApiOrName, Channel, is_outdated_worker
from redbroker.client.remote.login import log_in

if TYPE_CHECKING:
    from redbroker.client.remote.target import Address, Target

LOGIN_S = 20.0
"""The time limit of a login."""
RENEW_AT_SHARE = 0.8
"""After this part of the time of a login, it is repeated before the next request (KIP-368)."""
RECONNECT_S = 0.05
"""For so long after a failed attempt, requests fail with its error."""
LOGIN_AGAIN_S = 2.0
"""The delay before the next attempt, if a login that has worked before is rejected."""
DRAIN_CHECK_S = 0.01
"""Before a login is repeated, the channel is checked at this interval until it has no requests in flight."""


class BrokerConnection:
    """Sends requests to one broker, in the order of the calls. It connects and logs in when a request needs that.

    `has_logged_in` returns whether this process is a service whose login has worked before. Then a rejected login is
    reported as a retriable network error, because the password file may soon get the new password.
    """

    def __init__(self, target: Target, address: Address, has_logged_in: Callable[[], bool]) -> None:
        self._target = target
        self._address = address
        self._has_logged_in = has_logged_in
        self.last_used_s = time.monotonic()
        self.channel: Channel | None = None
        self._send_lock = asyncio.Lock()
        self._unsent_requests = 0  # requests that are not written to the channel yet
        self._login_valid_until_s = math.inf
        self._last_failure: KafkaError | None = None  # of the last attempt to connect or log in
        self._next_attempt_s = 0.0
        self._is_closed = False

    @property
    def pending_requests(self) -> int:
        """The number of requests without a response, also those that are not sent yet."""
        return self._unsent_requests + (len(self.channel.in_flight) if self.channel else 0)

    async def ask(self, api: ApiOrName, limit_s: float, fields: Mapping[str, Any]) -> Any:
        """Send a request, after connecting if that is needed, and return the response.

        Raises NETWORK_EXCEPTION if the connection breaks or the broker is silent for `limit_s`, the error of a
        rejected login, and UNSUPPORTED_VERSION for a worker that is too old.
        """
        self._unsent_requests += 1
        self.last_used_s = time.monotonic()
        try:
            try:
                async with self._send_lock:
                    channel = await self._ensure_channel()
                    response = channel.ask(api, limit_s, **fields)
            finally:
                self._unsent_requests -= 1
            return await response
        except CONNECTION_ERRORS as error:
            self._disconnect_if_broken()
            problem = "does not respond" if isinstance(error, TimeoutError) else "has closed the connection"
            raise KafkaError(ErrorCode.NETWORK_EXCEPTION, f"{self._address} {problem}.") from None

    def close(self) -> None:
        """Close the connection for good. Requests in flight fail."""
        self._is_closed = True
        self._disconnect()

    def _disconnect(self) -> None:
        if self.channel is not None:
            self.channel.close()
        self.channel = None

    def _disconnect_if_broken(self) -> None:
        if self.channel is not None and self.channel.failure is not None:
            self.channel = None

    async def _ensure_channel(self) -> Channel:
        """Return a channel with a valid login. Connect, or log in again, if that is needed.

        Raises KafkaError if this fails. For a short time, later calls then raise the same error without an attempt.
        """
        self._disconnect_if_broken()
        channel = self.channel
        if channel is not None and time.monotonic() < self._login_valid_until_s:
            return channel
        if self._last_failure is not None and time.monotonic() < self._next_attempt_s:
            raise KafkaError(self._last_failure.code, self._last_failure.message)
        # Before logging in again, wait until all requests in flight have their responses. This polls, because their
        # futures may be cancelled. The wait ends, because each request has a time limit.
        while channel and channel.in_flight:  # noqa: ASYNC110
            await asyncio.sleep(DRAIN_CHECK_S)
        target = self._target
        password = Secret(target.password() if target.mechanism else "")
        try:
            if channel is None:
                async with asyncio.timeout(target.connect_s):
                    channel = await Channel.open(*self._address, target.tls, target.client_id)
                    self.channel = channel
                    if self._is_closed:
                        raise EOFError  # `close` was called while the socket was being opened
                    await channel.load_api_versions(VERSION)
                self._refuse_outdated_worker(channel)
            await self._log_in(channel, password)
        except (*CONNECTION_ERRORS, KafkaError) as error:
            release_frames(error)  # their variables have the response, in which a broker may repeat the password
            failure = self._record_failure(error, channel)
            self._disconnect()
            raise failure from None
        except BaseException:
            self._disconnect()
            raise
        return channel

    def _refuse_outdated_worker(self, channel: Channel) -> None:
        """Raise UNSUPPORTED_VERSION if the broker is a worker that is too old. No other code checks its version."""
        if is_outdated_worker(channel.versions):
            raise KafkaError(
                ErrorCode.UNSUPPORTED_VERSION,
                f"The worker at {self._address} is older than RedBroker {OLDEST_WORKER}, so this process cannot use"
                f" it. Fix: update the workers to {OLDEST_WORKER} first.",
            )

    def _record_failure(self, error: Exception, channel: Channel | None) -> KafkaError:
        """Return the error for a failed attempt to connect or log in. Store it, and delay the next attempt.

        If a login that has worked before is rejected, the error is made retriable: the password may just be changing.
        """
        if not isinstance(error, KafkaError):
            error = KafkaError(ErrorCode.NETWORK_EXCEPTION, f"{self._address} {self._explain_failure(error, channel)}")
        code = error.code
        delay_s = RECONNECT_S
        if code is ErrorCode.SASL_AUTHENTICATION_FAILED and self._has_logged_in():
            code = ErrorCode.NETWORK_EXCEPTION
            delay_s = LOGIN_AGAIN_S
        self._next_attempt_s = time.monotonic() + delay_s
        self._last_failure = KafkaError(code, self._target.reword_message(error.message))
        return self._last_failure

    async def _log_in(self, channel: Channel, password: Secret) -> None:
        """Log in, and note when the login must be repeated. Without a mechanism, check that no login is required."""
        target = self._target
        lifetime_ms = 0
        async with asyncio.timeout(LOGIN_S):
            if target.mechanism:
                lifetime_ms = await log_in(channel, target.mechanism, target.user, password)
            else:
                await channel.ask("metadata", topics=[])  # a listener that needs a login closes the connection
        if lifetime_ms:
            self._login_valid_until_s = time.monotonic() + RENEW_AT_SHARE * lifetime_ms / 1_000
        else:  # the login does not expire
            self._login_valid_until_s = math.inf

    def _explain_failure(self, error: Exception, channel: Channel | None) -> str:
        """Return why connecting failed, and the usual fix, as the words that follow the address in a message.

        `channel` is None if not even the socket, with its TLS handshake, could be opened.
        """
        has_tls = self._target.tls is not None
        has_login = bool(self._target.mechanism)
        sasl_prefix = "sasl_" if has_login else ""
        if isinstance(error, ssl.SSLCertVerificationError):
            fix = "name its CA with --ca-file, and use a host name of the certificate"
            return f"has a certificate that cannot be trusted: {error.verify_message.rstrip('.')}; fix: {fix}"
        if isinstance(error, ssl.SSLError) and "ALERT" in (error.reason or ""):  # so the server has TLS
            fix = "read the log of the broker, and check --cert-file if it needs a client certificate"
            return f"has ended the TLS connection with {error.reason}; fix: {fix}"
        if self._has_logged_in() and self._address in self._target.addresses:  # so the settings are right
            return f"cannot be reached: {error}" if str(error) else "cannot be reached"
        if isinstance(error, TimeoutError):
            return "does not respond; fix: check that it is the Kafka port of a worker"
        if channel is None and not isinstance(error, ssl.SSLError | ConnectionResetError):
            reason = "nothing listens there" if isinstance(error, ConnectionRefusedError) else error
            wrong_address = (
                "the address" if self._address in self._target.addresses else "the address that the broker advertises"
            )
            return f"cannot be reached: {reason}; fix: check {wrong_address}"
        causes = "is no Kafka port"
        if isinstance(error, EOFError | ConnectionError):
            causes = "has closed the connection without a reason: it has too many connections, or is no Kafka port"
        if channel is None:  # the TLS handshake has failed
            fix = f"if you trust the network, write {sasl_prefix}plaintext:// before the address"
            return f"{causes}, or it has no TLS; fix: {fix}"
        if channel.versions and not has_login:  # it has responded to ApiVersions, which needs no login
            return "needs a login; fix: add --user NAME before the command"
        if has_tls:
            return f"{causes}, or it needs a client certificate; fix: check the port, and --cert-file"
        return f"{causes}, or it needs TLS; fix: write {sasl_prefix}ssl:// before the address"
