"""An idle connection is kept alive, so that no gateway forgets it."""

import socket

import pytest

from redbroker.engine.redis import connection as connections
from redbroker.engine.redis.target import Access
from redbroker.engine.storage import Address
from tests.support.servers import Server
from tests.support.waiting import until


async def test_the_kernel_sends_probes(valkey: Server) -> None:
    async with connections.connected(Address("127.0.0.1", valkey.port), Access(), 5) as connection:
        own = connection._transport.get_extra_info("socket")
        assert own.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert own.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) < 60


async def test_pings_repeat_and_take_no_other_reply(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "IDLE_S", 0.01)
    valkey.command("CONFIG", "RESETSTAT")
    async with connections.connected(Address("127.0.0.1", valkey.port), Access(), 5) as connection:
        await until(lambda: int(valkey.info("cmdstat_ping").partition(",")[0].removeprefix("calls=") or 0) >= 3)
        assert await connection.ask(("BLPOP", "none", "0.05"), ("ECHO", "a")) == [None, b"a"]
