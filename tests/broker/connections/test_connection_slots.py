"""A full worker: no user and no machine keeps the others out."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from types import SimpleNamespace
from typing import Any, cast

import pytest

from redbroker.broker.api import metadata
from redbroker.broker.connections.connection_slots import ConnectionSlots
from redbroker.broker.server import Server
from redbroker.broker.session import Session
from redbroker.metrics import Metrics
from redbroker.settings.config import Settings
from tests.support.logins import PASSWORD, LoginClient, login_client, login_required, set_password
from tests.support.raw import DELAYED_KEY, ECHO_KEY, Stage, connected, request, serving_raw
from tests.support.waiting import until


@pytest.fixture
async def stack() -> AsyncIterator[AsyncExitStack]:
    """Closes the connections of a test."""
    async with AsyncExitStack() as stack:
        yield stack


async def logged_in(server: Server, stack: AsyncExitStack, name: str) -> LoginClient | None:
    """A client of this user, or None if the worker closes its connection."""
    client = await stack.enter_async_context(login_client(server))
    try:
        assert (await client.plain(name)).error_code == 0
    except asyncio.IncompleteReadError, ConnectionError:
        return None
    return client


async def users(server: Server) -> dict[str, int]:
    """How many connections each user has."""
    await until(lambda: len(server.connections) <= server.settings.connections_max)
    names = [each.session.principal.removeprefix("User:") for each in server.connections]
    return {name: names.count(name) for name in sorted(set(names))}


async def test_a_user_with_all_connections_makes_room_for_others(
    valkey: Any, stack: AsyncExitStack, caplog: pytest.LogCaptureFixture
) -> None:
    server = await stack.enter_async_context(
        login_required(valkey.url, connections_max=6, super_users=("User:admin",), acls=False)
    )
    for name in ("bob", "admin"):
        await set_password(server.engine, name, PASSWORD)
    greedy = [await logged_in(server, stack, "alice") for _ in range(6)]
    assert None not in greedy, "one user may have all while the others do not need them"
    for client in greedy[1:]:
        assert client is not None
        assert (await client.ask(metadata.API, topics=[])).brokers
    assert await logged_in(server, stack, "alice") is None
    assert server.metrics.connections_refused == 1
    assert "User:alice has 6 connections. New ones are rejected, because 6 connections are open. fix: " in caplog.text

    assert await logged_in(server, stack, "bob")
    assert greedy[0] is not None
    assert await greedy[0].client.closed(), "it was idle for the longest time"
    assert await logged_in(server, stack, "bob")
    assert await logged_in(server, stack, "bob") is None, "a third one would be more than half as many as alice has"
    for number in range(3):
        assert await logged_in(server, stack, "admin"), f"super user {number}"
    assert await users(server) == {"admin": 3, "alice": 2, "bob": 1}
    assert "User:alice has 6 of 6 connections, so one of them was closed for User:bob. fix: " in caplog.text
    assert server.metrics.connections_closed["replaced"] == 5


async def test_a_machine_with_all_connections_makes_room_for_others(stack: AsyncExitStack) -> None:
    server = await stack.enter_async_context(serving_raw(connections_max=4))
    for _ in range(4):
        await stack.enter_async_context(connected(server))
    await until(lambda: len(server.connections) == 4)
    assert await (await stack.enter_async_context(connected(server))).closed()
    other = await stack.enter_async_context(connected(server, source="127.0.0.2"))
    await until(lambda: sorted(each.session.host for each in server.connections)[2:] == ["127.0.0.1", "127.0.0.2"])
    assert not await other.closed(0.05)


class Fake:
    """A connection without a socket."""

    def __init__(self, principal: str, host: str = "10.0.0.7") -> None:
        self.session = Session(host, principal)
        self.reason = ""
        self.idle = 0.0

    def measure_idle_s(self, now_s: float) -> float:
        """As the test says."""
        return self.idle

    def close(self, reason: str) -> None:
        """Remember the reason."""
        self.reason = reason


async def test_a_client_that_was_closed_during_its_login_gets_no_place() -> None:
    connection_slots = ConnectionSlots(Settings(connections_max=1), SimpleNamespace(broker={}), Metrics(), 10_000)
    slow = Fake("User:alice")
    next_one = Fake("User:bob")
    connection_slots.add(slow)
    assert connection_slots.make_room("10.0.0.8") == 1
    assert slow.reason == "no_login"
    connection_slots.add(next_one)
    connection_slots.remove(slow)
    assert not connection_slots.assign_slot(slow)
    assert connection_slots.assign_slot(next_one)


async def test_a_machine_with_many_addresses_ends_no_login_of_others() -> None:
    connection_slots = ConnectionSlots(Settings(connections_max=4), SimpleNamespace(broker={}), Metrics(), 10_000)
    clients = [Fake("User:alice"), *(Fake("User:bob", f"2001:db8::{number}") for number in range(9))]
    for client in clients:
        assert connection_slots.make_room(client.session.host) > 0
        connection_slots.add(client)
    assert [client.reason for client in clients] == ["", *["no_login"] * 6, "", "", ""]


def connecting(most: int) -> Callable[[str], Fake | None]:
    """Return a function that connects a user to a worker, and returns None if it is rejected."""
    settings = Settings(connections_max=most, super_users=("User:admin",))
    configs = SimpleNamespace(broker={})
    connection_slots = ConnectionSlots(settings, configs, Metrics(), 10_000)

    def connect(user: str) -> Fake | None:
        client = Fake(f"User:{user}")
        assert connection_slots.make_room(client.session.host) > 0
        connection_slots.add(client)
        return client if connection_slots.assign_slot(client) else None

    return connect


async def test_many_small_users_do_not_take_places_from_each_other() -> None:
    connect = connecting(1_000)
    clients = [connect(f"{number % 200}") for number in range(1_000)]
    assert None not in clients
    assert connect("late") is None
    assert connect("admin")
    assert [client.reason for client in clients if client and client.reason] == ["replaced"]


async def test_a_super_user_with_all_places_keeps_the_connections_in_use() -> None:
    connect = connecting(4)
    clients = [connect("admin") for _ in range(4)]
    assert connect("admin") is None
    assert clients[2]
    clients[2].idle = 11.0
    assert connect("admin")
    assert [client and client.reason for client in clients] == ["", "", "replaced", ""]


async def test_an_administrator_can_limit_an_address(stack: AsyncExitStack, caplog: pytest.LogCaptureFixture) -> None:
    server = await stack.enter_async_context(serving_raw())
    configs = cast("Any", server.engine.topics).configs.broker
    configs |= {"max.connections.per.ip": "2", "max.connections.per.ip.overrides": "127.0.0.2:0,::1:7"}
    clients = [await stack.enter_async_context(connected(server)) for _ in range(3)]
    assert [await client.closed(0.1) for client in clients] == [False, False, True]
    assert await (await stack.enter_async_context(connected(server, source="127.0.0.2"))).closed()
    assert not await (await stack.enter_async_context(connected(server, source="127.0.0.3"))).closed(0.1)
    assert "127.0.0.1 has 2 connections. New ones are rejected, because 2 connections are open." in caplog.text
    assert "fix: increase max.connections.per.ip" in caplog.text
    clients[0].writer.close()
    await until(lambda: len(server.connections) == 2)
    assert not await (await stack.enter_async_context(connected(server))).closed(0.1)


async def test_a_machine_cannot_use_all_memory_for_requests(stack: AsyncExitStack, stage: Stage) -> None:
    """Its requests wait behind one that is delayed, so that their memory is not free for a long time."""
    server = await stack.enter_async_context(serving_raw(stage, frame_bytes_in_flight_max=2_000_000))
    greedy = await stack.enter_async_context(connected(server))
    greedy.send(request(DELAYED_KEY, 1) + request(ECHO_KEY, 2, body=bytes(40_000)) * 90)
    await until(lambda: server.budget.held_bytes > 1_400_000)
    await asyncio.sleep(0.1)
    other = await stack.enter_async_context(connected(server, source="127.0.0.2"))
    other.send(request(ECHO_KEY, 3))
    assert await other.numbers(1) == [3]
