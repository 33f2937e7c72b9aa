"""A rejected login has the words of the broker, without the password."""

from types import SimpleNamespace
from typing import Any

import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.secret import Secret
from redbroker.client.remote.login import log_in


class EchoingChannel:
    """A broker that repeats the login in its error. Neither Apache Kafka nor a worker does that."""

    async def ask(self, name: str, auth_bytes: bytes = b"", **fields: Any) -> SimpleNamespace:
        if name == "sasl_handshake":
            return SimpleNamespace(error_code=0)
        message = f"Rejected: {auth_bytes!r}"
        return SimpleNamespace(error_code=ErrorCode.SASL_AUTHENTICATION_FAILED, error_message=message)


@pytest.mark.parametrize("mechanism", ["PLAIN", "OAUTHBEARER"])
async def test_a_password_that_the_broker_repeats_is_hidden(mechanism: str) -> None:
    channel: Any = EchoingChannel()
    with pytest.raises(KafkaError, match="Rejected: ") as failed:
        await log_in(channel, mechanism, "alice", Secret("Zq7xK9Wv"))
    assert "Zq7x" not in failed.value.message
