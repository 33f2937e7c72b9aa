"""The SASL mechanisms: how clients prove who they are. Each module has one.

A worker has one `SaslMechanism` of each kind. It has what the logins share, for example keys or a cache, and begins an
`Exchange` for each login.
"""

from abc import ABC, abstractmethod

__all__ = ["Exchange", "LoginFailed", "SaslMechanism"]


class LoginFailed(Exception):
    """The client has not proved who it is.

    The message is for the log and must not contain secrets. Clients get the same response for all reasons.
    """


class Exchange(ABC):
    """The messages of one SASL login. The login is complete when `principal` is set.

    `name` is the user name that the client claims, for the log, and `host` is the client's address. `expires_s` is the
    Unix time at which the client's token expires, or None if its credentials do not expire.
    """

    name = ""
    host = ""
    principal: str | None = None
    expires_s: float | None = None

    @abstractmethod
    async def respond(self, message: bytes) -> bytes:
        """Return the response to the client's next message. Raise `LoginFailed` if the login has failed."""

    def is_valid(self) -> bool:
        """Return False if the user who has logged in was deleted since then, or has got another password."""
        return True


class SaslMechanism(ABC):
    """One mechanism of a worker. `name` is its name in SASL.

    If `sends_secrets` is True, the client sends its password or token. Then listeners without TLS do not offer the
    mechanism, unless the setting `sasl_secrets_without_tls` allows it.
    """

    name: str
    sends_secrets = True

    async def start(self) -> None:  # noqa: B027  # most need no preparation
        """Prepare for logins. The worker accepts clients afterwards, or stops if this raises `SettingsError`."""

    async def run(self) -> None:  # noqa: B027
        """Do background work while the worker serves clients, such as retrying what `start` could not load."""

    @abstractmethod
    def begin(self) -> Exchange:
        """Return a new login."""
