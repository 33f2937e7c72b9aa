"""Reports why a server does not serve a new connection: in its own words, with a fix, and without the password."""

from collections.abc import Iterable
from typing import Any

import hiredis

from redbroker.base.errors import ErrorKind
from redbroker.base.secret import hide_password
from redbroker.engine.health.rejections import LASTING_REJECTIONS, REJECTIONS, find_connection_rejection
from redbroker.engine.redis.credentials import Login

QUOTE_LENGTH_MAX = 200
VOTER_WRONG_PASSWORD = "WRONGPASS this is not the password of the voters"
"""A voter's reply to a wrong password. Never change it: each release recognises a voter by it."""


class ConnectionRejected(ConnectionError):
    """The server is reachable, but does not serve a new connection now. That says nothing about the login.

    `reason` is a key of `CONNECTION_REJECTIONS`, or None if the server has named none of them.
    """

    def __init__(self, message: str, reason: str | None = None) -> None:
        super().__init__(message)
        self.reason = reason

    @property
    def needs_repair(self) -> bool:
        """Whether the server may stay like this until an operator acts."""
        return self.reason in LASTING_REJECTIONS


class ClosedInHandshake(ConnectionRejected):
    """The server has closed the connection during the TLS handshake. A full Redis does that, and so may a proxy."""


class NoMaster(ConnectionError):
    """The server is a replica, but its master is needed."""


def classify_connection_errors(errors: Iterable[BaseException | None]) -> ErrorKind:
    """Return the kind for a KafkaError that reports these failed connections. The errors behind them count, too."""
    known_errors = [error for error in errors if error is not None]
    causes = [*known_errors, *(error.__cause__ for error in known_errors)]
    if any(isinstance(cause, ClosedInHandshake) for cause in causes):
        return "redis_closed_handshake"
    if any(isinstance(cause, NoMaster) for cause in causes):
        return "redis_is_replica"
    return "redis_unreachable"


def check_availability(reply: Any, login: Login) -> None:
    """Raise `ConnectionRejected` if a reply says that the server serves no new connection: it is full, for example."""
    if isinstance(reply, hiredis.ReplyError) and find_connection_rejection(quote_error(str(reply), login)):
        raise build_rejection(reply, login)


def build_rejection(reply: hiredis.ReplyError, login: Login) -> ConnectionRejected:
    """Return an error with the words of the server, and with the fix if one is known."""
    quote = quote_error(str(reply), login)
    if reason := find_connection_rejection(quote):
        return ConnectionRejected(f"{quote}; fix: {REJECTIONS[reason].fix}", reason)
    return ConnectionRejected(quote)


def quote_error(error_message: str, login: Login) -> str:
    """Return the first sentence of a server's error, without the password, which some servers repeat."""
    _, password = login
    without_arguments = error_message.partition(", with args beginning with")[0]
    without_password = hide_password(without_arguments, password.decode(errors="replace"))
    first_sentence = without_password.partition(". ")[0]
    return first_sentence[:QUOTE_LENGTH_MAX].rstrip(".")
