"""Clients that send versions of requests which Kafka 4.0 has removed (KIP-896).

Such a client only sees that its connection is closed, so the worker's log must say who it is and what to change.
"""

from redbroker.broker.api import Api
from redbroker.broker.session import CloseConnection
from redbroker.wire.frame import Buffer, read_request_header
from redbroker.wire.primitives import MalformedMessage

CLIENT_ID_LENGTH_MAX = 100
ADVICE = (
    "fix: if the client has an option for the version of Kafka, set it to 2.8.0 (sarama: Config.Version; Telegraf:"
    " kafka_version in an input, version in an output). If that does not help, update the client"
)


class ClientTooOld(CloseConnection):
    """Closes the connection of a client that needs a change. Unlike other reasons, it is logged as a warning."""

    def __init__(self, client_id: str, api: Api, version: int) -> None:
        super().__init__(
            "unsupported_version",
            f"the client {client_id[:CLIENT_ID_LENGTH_MAX]!r} sends {api.name} version {version}, but RedBroker needs"
            f" version {api.low} or later, as Apache Kafka 4 does; {ADVICE}",
        )
        self.api_key = api.key


def reject_old_client(frame: Buffer, api: Api, version: int) -> None:
    """Raise `ClientTooOld` if a Kafka client has sent this frame in a version that is too old.

    A frame without a client id does not count: the bytes of a port scanner can look like the start of an old request.
    """
    if not 0 <= version < api.low:
        return
    try:
        header, _ = read_request_header(frame, flexible=False)  # no removed version is flexible
    except MalformedMessage:
        return
    if header.client_id:
        raise ClientTooOld(header.client_id, api, version)
