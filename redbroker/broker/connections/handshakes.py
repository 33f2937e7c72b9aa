"""The unfinished TLS handshakes of a worker: one after the other, and each for a short time.

A handshake takes about half a millisecond, in which the worker does nothing else. So only one continues per iteration
of the event loop, and all together use at most half of the time. The machines of the clients take turns.

Unfinished handshakes count as connections. If there are too many, the oldest one of the machine that has most of them
ends. A client that does not answer can therefore not keep out one that does.
"""

import asyncio
import logging
import ssl
from collections.abc import Callable
from time import perf_counter
from typing import TYPE_CHECKING, Protocol

from redbroker.base.folded_log import RateLimitedLog
from redbroker.broker.audit import Audit, Event
from redbroker.broker.session import Session
from redbroker.security.addresses import identify_machine
from redbroker.security.items_by_owner import ItemsByOwner

if TYPE_CHECKING:
    from redbroker.metrics import Metrics


log = logging.getLogger(__name__)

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
UNLOGGED_RESULTS = {"done", "disconnected"}
"""Port scanners and load balancers disconnect all the time."""


class Client(Protocol):
    """A client with an unfinished handshake: a `TlsTransport`."""

    host: str
    listener: str

    def continue_handshake(self) -> bool:
        """Continue with the received bytes. Return True when the handshake is complete. Raises ssl.SSLError."""
        ...

    def begin_serving(self) -> None:
        """Begin to serve the client."""
        ...

    def close(self) -> None: ...

    def abort(self) -> None: ...


class Handshakes:
    """Schedules the unfinished TLS handshakes, so that they cannot block the worker, and ends slow ones.

    `make_room` is called with the address of each new client. It returns how many handshakes may be unfinished at the
    same time, or 0 to reject the client.
    """

    def __init__(self, metrics: Metrics, audit: Audit, make_room: Callable[[str], int]) -> None:
        self._counts_by_result = metrics.tls_handshakes
        self._audit = audit
        self._make_room = make_room
        self._begun_s: dict[Client, float] = {}  # the oldest first
        self._by_machine: ItemsByOwner[Client] = ItemsByOwner()
        # The clients whose handshake can continue. Both dicts are queues: the first entry is served next.
        self._ready_by_machine: dict[str, dict[Client, None]] = {}
        self._is_scheduled = False
        self._spent_s = 0.0  # the time spent on handshakes since the last pause
        self._ended_s = 0.0  # when the last step of any handshake ended
        self._log = RateLimitedLog(log)

    def __len__(self) -> int:
        return len(self._begun_s)

    # --- calls of `TlsTransport` ------------------------------------------------------------------------------

    def begin(self, client: Client) -> None:
        """Add a client that has connected, or close it if it may not connect.

        If too many handshakes are unfinished, close the oldest one of the machine that has most of them.
        """
        handshakes_max = self._make_room(client.host)
        if handshakes_max <= 0:
            client.abort()
            return
        if len(self._begun_s) >= handshakes_max:
            _, clients = self._by_machine.find_largest_owner()
            oldest = next(iter(clients))
            self._fail(oldest, "crowded")
        self._begun_s[client] = asyncio.get_running_loop().time()
        self._by_machine.add(client, identify_machine(client.host))

    def continue_soon(self, client: Client) -> None:
        """Queue this handshake for its next step, because the client has sent something."""
        ready_clients = self._ready_by_machine.setdefault(identify_machine(client.host), {})
        ready_clients[client] = None  # the dict is an ordered set
        self._schedule_next()

    def reject_plain_text(self, client: Client) -> None:
        """End this handshake, because the client does not use TLS."""
        self._fail(client, "plain_text")

    def forget(self, client: Client) -> None:
        """Forget a client that has disconnected."""
        self._finish(client, "disconnected")

    # --- calls of the server ----------------------------------------------------------------------------------

    def close_timed_out(self, now_s: float) -> None:
        """Close the clients whose handshake takes too long."""
        for client, begun_s in list(self._begun_s.items()):
            if now_s - begun_s < HANDSHAKE_S:
                return  # all others are younger
            self._fail(client, "timeout")

    def close(self) -> None:
        """Close all clients that have not finished."""
        for client in list(self._begun_s):
            client.abort()

    # --- private ----------------------------------------------------------------------------------------------

    def _schedule_next(self) -> None:
        """Have the event loop continue one of the queued handshakes, unless it is scheduled already.

        Handshakes block the event loop, so they may use only half of its time: once they have taken `TURN_S` seconds
        since the last pause, the next one waits for as long as they took.
        """
        if not self._ready_by_machine or self._is_scheduled:
            return
        self._is_scheduled = True
        loop = asyncio.get_running_loop()
        pause_s = 0.0
        if self._spent_s >= TURN_S:
            already_paused_s = perf_counter() - self._ended_s
            pause_s = self._spent_s - already_paused_s
            self._spent_s = 0.0
        if pause_s > 0:
            loop.call_later(pause_s, self._continue_next)
        else:
            loop.call_soon(self._continue_next)

    def _continue_next(self) -> None:
        """Do one step of the next queued handshake. If that completes it, begin to serve the client.

        The machines of the clients are served round-robin, so that one with many connections cannot delay the others.
        """
        self._is_scheduled = False
        if not self._ready_by_machine:
            return
        machine = next(iter(self._ready_by_machine))
        clients = self._ready_by_machine.pop(machine)
        client = next(iter(clients))
        del clients[client]
        if clients:
            self._ready_by_machine[machine] = clients  # behind the other machines
        began_s = perf_counter()
        try:
            if client.continue_handshake():
                self._finish(client, "done")
                client.begin_serving()
        except ssl.SSLError as error:
            self._fail(client, classify_error(error), error)
        finally:
            self._ended_s = perf_counter()
            self._spent_s += self._ended_s - began_s
            self._schedule_next()

    def _fail(self, client: Client, result: str, error: ssl.SSLError | None = None) -> None:
        """End a failed handshake, and close the client. `result` is the reason, as a key of `ADVICE`."""
        error_message = ""
        if error is not None:
            error_message = getattr(error, "verify_message", "") or error.reason or str(error)
        self._finish(client, result, error_message)
        client.close()

    def _finish(self, client: Client, result: str, error_message: str = "") -> None:
        """Forget a handshake, and count its `result` in the metrics. Do nothing if it has ended before.

        A failure is logged with advice. A missing or wrong client certificate also goes to the audit log, as a failed
        login.
        """
        if self._begun_s.pop(client, None) is None:
            return
        self._by_machine.remove(client)
        machine = identify_machine(client.host)
        ready_clients = self._ready_by_machine.get(machine, {})
        ready_clients.pop(client, None)
        if not ready_clients:
            self._ready_by_machine.pop(machine, None)
        self._counts_by_result[result] = self._counts_by_result.get(result, 0) + 1
        if result not in UNLOGGED_RESULTS:
            advice = ADVICE[result].format(error=error_message.lower().replace("_", " "))
            self._log.add(
                result, logging.WARNING, "%s cannot use listener %s. %s", client.host, client.listener, advice
            )
        if result in FAILED_LOGINS:
            session = Session(client.host, listener=client.listener)
            self._audit.record(Event.LOGIN_FAILED, session, mechanism="TLS", reason=error_message or "no certificate")


def classify_error(error: ssl.SSLError) -> str:
    """Return the key in `ADVICE` for an error of OpenSSL."""
    reason = error.reason or ""
    if isinstance(error, ssl.SSLCertVerificationError):
        return "wrong_certificate"
    if reason == "PEER_DID_NOT_RETURN_A_CERTIFICATE":
        return "no_certificate"
    if "ALERT_UNKNOWN_CA" in reason or "ALERT_BAD_CERTIFICATE" in reason or "ALERT_CERTIFICATE" in reason:
        return "not_trusted"
    return "failed"
