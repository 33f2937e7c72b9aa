"""The unfinished TLS handshakes of a worker: one after the other, and each for a short time.

A handshake takes about half a millisecond, in which the worker does nothing else. So only one continues per iteration
of the event loop, and all together use at most half of the time. The machines of the clients take turns.

Unfinished handshakes count as connections. If there are too many, the oldest one of the machine that has most of them
ends. A client that does not answer can therefore not keep out one that does.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Callable
from time import perf_counter
from typing import TYPE_CHECKING, Protocol

from redbroker.base.folded_log import FoldedLog
from redbroker.broker.audit import Audit, Event
from redbroker.broker.session import Session
from redbroker.security.addresses import machine_of
from redbroker.security.holders import Holders

if TYPE_CHECKING:
    from redbroker.metrics import Metrics


log = logging.getLogger("redbroker.broker.handshakes")

HANDSHAKE_S = 10.0
TURN_S = 0.002
"""After this time with handshakes, the worker makes a pause of the same length."""

ADVICE = {
    "plain_text": "It sent plain text, but this listener expects TLS. fix: set security.protocol of the client to SSL"
    " or SASL_SSL, or use a listener without TLS.",
    "no_certificate": "It has no certificate. fix: give it one that tls_client_ca_file has signed.",
    "wrong_certificate": "Its certificate is not valid here: {error}. fix: give it one that tls_client_ca_file has"
    " signed.",
    "not_trusted": "It does not accept the certificate of this worker ({error}). fix: give it the CA certificate"
    " (ssl.ca.location, ssl.truststore.location), and issue tls_cert_file for the advertised name.",
    "timeout": "It did not finish the TLS handshake within 10 s.",
    "crowded": "Too many TLS handshakes are unfinished, and this was the oldest.",
    "failed": "The TLS handshake failed: {error}.",
}
FAILED_LOGINS = {"no_certificate", "wrong_certificate"}
QUIET = {"done", "disconnected"}
"""Port scanners and load balancers disconnect all the time."""


class Client(Protocol):
    """A client with an unfinished handshake: a `TlsTransport`."""

    host: str
    listener: str

    def shake_hands(self) -> bool:
        """Continue with the received bytes. Return True when the handshake is complete. Raises ssl.SSLError."""
        ...

    def hand_over(self) -> None:
        """Begin to serve the client."""
        ...

    def close(self) -> None: ...

    def abort(self) -> None: ...


class Handshakes:
    """The unfinished handshakes. `room` returns how many more clients can connect, if the next has this address."""

    def __init__(self, metrics: Metrics, audit: Audit, room: Callable[[str], int]) -> None:
        self._counts = metrics.tls_handshakes
        self._audit = audit
        self._room = room
        self._begun_s: dict[Client, float] = {}  # the oldest first
        self._by_machine: Holders[Client] = Holders()
        self._due: dict[str, dict[Client, None]] = {}  # by machine, the next one first
        self._scheduled = False
        self._spent_s = 0.0  # since the last pause
        self._ended_s = 0.0  # when the last handshake stopped or ended
        self._log = FoldedLog(log)

    def __len__(self) -> int:
        return len(self._begun_s)

    # --- calls of `TlsTransport` ------------------------------------------------------------------------------

    def begin(self, client: Client) -> None:
        """Add a client that has connected. If there are too many, close another one, or this one."""
        places = self._room(client.host)
        if places <= 0:
            client.abort()
            return
        if len(self._begun_s) >= places:
            self._fail(next(iter(self._by_machine.most()[1])), "crowded")
        self._begun_s[client] = asyncio.get_running_loop().time()
        self._by_machine.add(client, machine_of(client.host))

    def received(self, client: Client) -> None:
        """Continue this handshake soon, because the client has sent something."""
        self._due.setdefault(machine_of(client.host), {})[client] = None
        self._schedule()

    def plain_text(self, client: Client) -> None:
        """End this handshake, because the client does not use TLS."""
        self._fail(client, "plain_text")

    def lost(self, client: Client) -> None:
        """Forget a client that has disconnected."""
        self._end(client, "disconnected")

    # --- calls of the server ----------------------------------------------------------------------------------

    def end_slow(self, now_s: float) -> None:
        """Close the clients whose handshake takes too long."""
        for client, begun_s in list(self._begun_s.items()):
            if now_s - begun_s < HANDSHAKE_S:
                return
            self._fail(client, "timeout")

    def close(self) -> None:
        """Close all clients that have not finished."""
        for client in list(self._begun_s):
            client.abort()

    # --- private ----------------------------------------------------------------------------------------------

    def _schedule(self) -> None:
        if self._due and not self._scheduled:
            self._scheduled = True
            loop = asyncio.get_running_loop()
            pause_s = 0.0
            if self._spent_s >= TURN_S:
                pause_s = self._spent_s - (perf_counter() - self._ended_s)  # less the time that has passed
                self._spent_s = 0.0
            if pause_s > 0:
                loop.call_later(pause_s, self._continue)
            else:
                loop.call_soon(self._continue)

    def _continue(self) -> None:
        """Continue one handshake, of the machine whose turn it is."""
        self._scheduled = False
        if not self._due:
            return
        machine = next(iter(self._due))
        clients = self._due.pop(machine)
        client = next(iter(clients))
        del clients[client]
        if clients:
            self._due[machine] = clients
        began_s = perf_counter()
        try:
            if client.shake_hands():
                self._end(client, "done")
                client.hand_over()
        except ssl.SSLError as error:
            self._fail(client, result_of(error), error)
        finally:
            self._ended_s = perf_counter()
            self._spent_s += self._ended_s - began_s
            self._schedule()

    def _fail(self, client: Client, result: str, error: ssl.SSLError | None = None) -> None:
        self._end(client, result, (getattr(error, "verify_message", "") or error.reason or str(error)) if error else "")
        client.close()

    def _end(self, client: Client, result: str, error: str = "") -> None:
        if self._begun_s.pop(client, None) is None:
            return
        self._by_machine.remove(client)
        machine = machine_of(client.host)
        same_machine = self._due.get(machine, {})
        same_machine.pop(client, None)
        if not same_machine:
            self._due.pop(machine, None)
        self._counts[result] = self._counts.get(result, 0) + 1
        if result not in QUIET:
            reason = ADVICE[result].format(error=error.lower().replace("_", " "))
            self._log.add(
                result, logging.WARNING, "%s cannot use listener %s. %s", client.host, client.listener, reason
            )
        if result in FAILED_LOGINS:
            session = Session(client.host, listener=client.listener)
            self._audit.record(Event.LOGIN_FAILED, session, mechanism="TLS", reason=error or "no certificate")


def result_of(error: ssl.SSLError) -> str:
    """Return the key in `ADVICE` for an error of OpenSSL."""
    reason = error.reason or ""
    if isinstance(error, ssl.SSLCertVerificationError):
        return "wrong_certificate"
    if reason == "PEER_DID_NOT_RETURN_A_CERTIFICATE":
        return "no_certificate"
    if "ALERT_UNKNOWN_CA" in reason or "ALERT_BAD_CERTIFICATE" in reason or "ALERT_CERTIFICATE" in reason:
        return "not_trusted"
    return "failed"
