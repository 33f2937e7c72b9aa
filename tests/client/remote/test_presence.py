"""How the connection for presence is opened again. The worker is real, and so are the sockets."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.remote.brokers import Brokers
from redbroker.client.remote.connection import RECONNECT_S
from redbroker.client.remote.presence import RemotePresenceLink
from redbroker.client.remote.target import Address, Target
from redbroker.settings.config import Settings
from tests.support.closing_proxy import ClosingProxy
from tests.support.servers import Server, free_port
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow


class FixedBrokers(Brokers):
    """Workers at these ports, in this order."""

    def __init__(self, *ports: int, mechanism: str = "") -> None:
        target = Target.from_url(Settings(storage_url=f"kafka://127.0.0.1:{ports[0]}"), "tests")
        super().__init__(target._replace(mechanism=mechanism, password=lambda: "outdated"))
        self._ports = ports

    def has_api(self, name: str) -> bool:
        return True

    def list_addresses(self) -> list[Address]:
        return [Address("127.0.0.1", port) for port in self._ports]


@pytest.fixture
def port(valkey: Server) -> Iterator[int]:
    with WorkerProcess(valkey.url) as worker:
        yield worker.wait_ready()


async def is_answered(link: RemotePresenceLink) -> bool:
    try:
        await link.check("billing", "ann", [])
    except KafkaError:
        return False
    return True


async def test_a_member_returns_to_its_worker_first_and_leaves_it_if_that_fails(port: int) -> None:
    """That worker has just stored that the member is absent. Another one may be out of reach."""
    with ClosingProxy(port) as proxy:
        link = RemotePresenceLink(FixedBrokers(proxy.port, free_port(), port))
        assert await is_answered(link)
        proxy.stop()
        proxy.start()
        assert [await is_answered(link) for _ in range(2)] == [False, True]
    assert [await is_answered(link) for _ in range(4)] == [False, False, False, True]
    await link.close()


async def test_a_rejected_login_is_not_repeated_with_each_check(port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    logins = []

    async def reject(*arguments: Any) -> int:
        logins.append(arguments)
        raise KafkaError(ErrorCode.SASL_AUTHENTICATION_FAILED, "The password has changed.")

    monkeypatch.setattr("redbroker.client.remote.connection.log_in", reject)
    monkeypatch.setattr("redbroker.client.remote.connection.LOGIN_AGAIN_S", 60)
    link = RemotePresenceLink(FixedBrokers(port, mechanism="PLAIN"))
    for _ in range(3):
        assert not await is_answered(link)
        await asyncio.sleep(2 * RECONNECT_S)
    await link.close()
    assert len(logins) == 1
