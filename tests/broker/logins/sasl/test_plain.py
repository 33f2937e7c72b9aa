"""PLAIN remembers passwords that were right, as long as they are."""

import asyncio
from typing import Any
from unittest.mock import patch

import pytest

from redbroker.broker.logins import passwords
from redbroker.broker.logins.sasl import LoginFailed, plain
from redbroker.broker.logins.sasl.plain import Plain
from redbroker.security.scram import Mechanism, derive, password_matches
from redbroker.security.users import make_user_field
from tests.support.raw import RawSecurity

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def users() -> dict[str, bytes]:
    """Fifty users with the password `pencil`."""
    return {
        make_user_field(Mechanism.SCRAM_SHA_512, f"user{number}"): derive(Mechanism.SCRAM_SHA_512, "pencil")
        .pack()
        .encode()
        for number in range(50)
    }


@pytest.fixture
def security(users: dict[str, bytes]) -> Any:
    security = RawSecurity()
    security.users = dict(users)
    return security


async def log_in(mechanism: Plain, name: str, password: str, host: str = "") -> bool:
    """Return True if the login succeeds."""
    exchange = mechanism.begin()
    exchange.host = host
    try:
        await exchange.respond(f"\0{name}\0{password}".encode())
    except LoginFailed:
        assert exchange.principal is None
        return False
    assert exchange.principal == f"User:{name}"
    return True


async def test_a_password_is_derived_once_for_all_connections(security: Any) -> None:
    mechanism = Plain(security)
    with patch.object(plain, "password_matches", side_effect=password_matches) as derived:
        assert all(await asyncio.gather(*(log_in(mechanism, "user1", "pencil") for _ in range(100))))
        assert derived.call_count <= plain.THREADS
        calls = derived.call_count
        assert not await log_in(mechanism, "user1", "wrong")
        assert not await log_in(mechanism, "user1", "wrong")
        assert derived.call_count == calls + 1


async def test_a_remembered_password_ends_with_the_user(security: Any) -> None:
    mechanism = Plain(security)
    assert await log_in(mechanism, "user1", "pencil")
    field = make_user_field(Mechanism.SCRAM_SHA_512, "user1")
    security.users = security.users | {field: derive(Mechanism.SCRAM_SHA_512, "other").pack().encode()}
    assert not await log_in(mechanism, "user1", "pencil")
    assert await log_in(mechanism, "user1", "other")
    security.users = {}
    assert not await log_in(mechanism, "user1", "other")


async def test_a_user_that_is_deleted_during_the_login_is_rejected(security: Any) -> None:
    def delete(*arguments: Any) -> bool:
        security.users = {}
        return password_matches(*arguments)

    with patch.object(plain, "password_matches", side_effect=delete):
        assert not await log_in(Plain(security), "user1", "pencil")


async def test_the_memory_is_bounded(security: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passwords, "REMEMBERED_MAX", 10)
    mechanism = Plain(security)
    assert all(await asyncio.gather(*(log_in(mechanism, f"user{number}", "pencil") for number in range(50))))
    assert len(mechanism._passwords._correct) == 10


async def test_known_users_do_not_wait_for_others_who_try_passwords(security: Any) -> None:
    mechanism = Plain(security)
    assert await log_in(mechanism, "user1", "pencil")
    attempts = [asyncio.create_task(log_in(mechanism, "user2", f"guess{number}")) for number in range(200)]
    await asyncio.sleep(0.01)
    assert await log_in(mechanism, "user1", "pencil")
    assert sum(attempt.done() for attempt in attempts) < 100
    for attempt in attempts:
        attempt.cancel()
    await asyncio.gather(*attempts, return_exceptions=True)


async def test_one_address_cannot_keep_others_out(security: Any) -> None:
    mechanism = Plain(security)
    attempts = [asyncio.create_task(log_in(mechanism, "user2", f"guess{number}", "10.0.0.1")) for number in range(200)]
    await asyncio.sleep(0.01)
    assert await log_in(mechanism, "user1", "pencil", "10.0.0.2")
    assert sum(attempt.done() for attempt in attempts) < 20
    for attempt in attempts:
        attempt.cancel()
    await asyncio.gather(*attempts, return_exceptions=True)
