"""The session of a client, which permissions and quotas refer to, and the exception that ends its connection."""

from redbroker.security.addresses import identify_machine, normalize_address

ANONYMOUS = "User:ANONYMOUS"
"""The principal of a client without a login, as in Kafka."""


class Session:
    """The client of a connection, from one login to the next. Each request keeps the session that it began with.

    `host` is the client's address, and `listener` the name of the listener that it has connected to.
    """

    __slots__ = ("host", "listener", "principal")

    def __init__(self, host: str, principal: str = ANONYMOUS, listener: str = "") -> None:
        self.host = normalize_address(host)
        self.principal = principal
        self.listener = listener

    @property
    def user_or_machine(self) -> str:
        """The principal, or for an anonymous client its machine: the IPv4 address, or the /64 network of IPv6.

        Limits per user count by this key, so that anonymous clients do not all count as one user.
        """
        return identify_machine(self.host) if self.principal == ANONYMOUS else self.principal


class CloseConnection(Exception):
    """Closes the connection of a request. The message goes to the log, and `reason` to the metrics."""

    def __init__(self, reason: str, message: str) -> None:
        self.reason = reason
        super().__init__(message)
