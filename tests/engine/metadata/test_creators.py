"""Limits of lists that all users share: who has created most is rejected first."""

from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from itertools import count
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from redbroker.base.errors import ErrorCode
from redbroker.broker.api import create_topics, init_producer_id, join_group
from redbroker.engine.metadata import creators
from redbroker.engine.metadata.creators import limit_for
from tests.support.logins import PASSWORD, LoginClient, login_client, login_required, set_password

MOST = 20
Create = Callable[[LoginClient, str], Awaitable[int]]
Protocol = join_group.API.request.struct("protocols")
Topic = create_topics.API.request.struct("topics")


async def group(client: LoginClient, name: str) -> int:
    """Join a new group."""
    joined = await client.ask(
        join_group.API,
        3,
        group_id=name,
        session_timeout_ms=10_000,
        rebalance_timeout_ms=10_000,
        member_id="",
        protocol_type="consumer",
        protocols=[Protocol("range", b"")],
    )
    return int(joined.error_code)


async def transactional_id(client: LoginClient, name: str) -> int:
    """Begin to use a new transactional id."""
    response = await client.ask(init_producer_id.API, transactional_id=name, transaction_timeout_ms=10_000)
    return int(response.error_code)


async def topic(client: LoginClient, name: str) -> int:
    """Create a topic."""
    wanted = Topic(name=name, num_partitions=1, replication_factor=-1, assignments=[], configs=[])
    response = await client.ask(create_topics.API, topics=[wanted], timeout_ms=10_000)
    return int(response.topics[0].error_code)


@pytest.mark.slow
@pytest.mark.parametrize("create", [group, transactional_id, topic])
async def test_a_user_who_creates_too_much_does_not_stop_the_others(
    valkey: Any, create: Create, caplog: pytest.LogCaptureFixture
) -> None:
    limits = dict.fromkeys(("groups_max", "transactional_ids_max", "topics_max"), MOST)
    settings = {"group_initial_rebalance_delay_ms": 0, "super_users": ("User:admin",), "acls": False, **limits}
    caplog.set_level("INFO", "redbroker")
    async with login_required(valkey.url, **settings) as server, AsyncExitStack() as stack:
        numbers = count()

        async def created(user: str) -> int:
            """How many a user can create."""
            await set_password(server.engine, user, PASSWORD)
            client = await stack.enter_async_context(login_client(server))
            assert (await client.plain(user)).error_code == 0
            for number in range(30):
                if error := await create(client, f"entry-{next(numbers)}"):
                    assert error == ErrorCode.POLICY_VIOLATION
                    return number
            return 30

        assert [await created(user) for user in ("alice", "bob", "carol")] == [MOST, 6, 3]
        assert await created("alice") == 0
        assert await created("admin") > 3, "the others cannot use up the reserve of super users"
        if create is not topic:  # there, the response says so
            assert (
                f"_max ({MOST}) is reached, and User:alice has created {MOST} of them. fix: delete some" in caplog.text
            )


async def test_a_user_who_creates_many_at_once_leaves_a_reserve_too(valkey: Any) -> None:
    async with login_required(valkey.url, acls=False, topics_max=MOST) as server, login_client(server) as client:
        await client.plain()
        for number in range(MOST):
            assert await topic(client, f"topic-{number}") == 0
        async with login_client(server) as other:
            await set_password(server.engine, "bob", PASSWORD)
            await other.plain("bob")
            wanted = [Topic(f"many-{number}", 1, -1, [], []) for number in range(16)]
            response = await other.ask(create_topics.API, topics=wanted, timeout_ms=10_000)
            assert [each.error_code for each in response.topics].count(0) == 6


async def test_deleted_entries_do_not_count(valkey: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(creators, "COUNT_S", 0.0)
    settings = {"group_initial_rebalance_delay_ms": 0, "groups_max": 2, "acls": False}
    async with login_required(valkey.url, **settings) as server, login_client(server) as client:
        await client.plain()
        prefix = f"{server.settings.key_prefix}:{{meta}}:group"
        valkey.command("HSET", f"{prefix}_creators", *(word for n in range(99) for word in (f"old{n}", "User:alice")))
        valkey.command("HSET", f"{prefix}s", "other", b"{}", "another", b"{}")
        assert await group(client, "new") == 0
        assert valkey.command("HGETALL", f"{prefix}_creators") == [b"new", b"User:alice"]


@given(st.integers(1, 300), st.lists(st.sampled_from("abcd"), max_size=400), st.booleans())
def test_whatever_four_users_create_another_one_still_can(most: int, order: list[str], more: bool) -> None:
    entries = 0
    own = Counter[str]()
    for user in [*order, *"abcd" * 200 * more]:
        if entries < limit_for(most, own[user]):
            entries = entries + 1
            own[user] = own[user] + 1
    assert entries < limit_for(most, 0)
    assert entries >= min(most, len(order)), "below the limit, no user is rejected"


@given(st.integers(1, 10_000_000))
def test_super_users_have_a_reserve_of_their_own(most: int) -> None:
    assert limit_for(most, 0, super_user=True) >= limit_for(most, 0) + most / 10
