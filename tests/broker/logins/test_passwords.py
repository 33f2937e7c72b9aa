"""Checks of passwords slow down those who guess, and leave time for others."""

import asyncio
import time

import anyio
import pytest

from redbroker.broker.logins.passwords import FAILURE_S, PasswordChecks
from tests.support.waiting import at_best_within

pytestmark = pytest.mark.slow


def wrong() -> bool:
    """Take as long as a real check."""
    time.sleep(0.05)
    return False


def right() -> bool:
    """A right password."""
    return True


def unexpected() -> bool:
    """Fail if a check begins."""
    raise AssertionError("this password needs no check")


async def test_wrong_passwords_use_half_of_a_thread() -> None:
    checks = PasswordChecks(threads=1)
    began_s = time.monotonic()
    guesses = (checks.check(b"user %d" % number, b"a guess", wrong, "10.0.0.7") for number in range(3))
    assert not any(await asyncio.gather(*guesses))
    assert time.monotonic() - began_s >= 6 * 0.05


async def test_a_guesser_does_not_delay_other_users_and_other_addresses() -> None:
    async def attempt() -> float:
        checks = PasswordChecks(threads=1)
        began_s = time.monotonic()
        guesses = [
            asyncio.create_task(checks.check(b"alice", b"%d" % number, wrong, "10.0.0.7")) for number in range(30)
        ]
        await asyncio.sleep(0)
        assert await checks.check(b"bob", b"his", right, "10.0.0.7")
        assert await checks.check(b"alice", b"hers", right, "10.0.0.8")
        took_s = time.monotonic() - began_s
        assert await checks.check(b"alice", b"hers", unexpected, "10.0.0.8"), "a remembered password needs no check"
        assert sum(guess.done() for guess in guesses) < 10
        for each in guesses:
            each.cancel()
        return took_s

    await at_best_within(10 * FAILURE_S, attempt)  # they do not wait for all guesses


async def test_a_remembered_password_is_no_faster_to_guess_from_another_address() -> None:
    checks = PasswordChecks(threads=1)
    assert await checks.check(b"alice", b"hers", right, "10.0.0.8")
    began_s = time.monotonic()
    guesses = [
        asyncio.create_task(checks.check(b"alice", b"%d" % each, wrong, f"2001:db8::{each}")) for each in range(5)
    ]
    await asyncio.sleep(0)
    assert await checks.check(b"alice", b"hers", unexpected, "2001:db8::9")
    assert time.monotonic() - began_s >= 5 * FAILURE_S, "one machine can have all these addresses"
    assert not any(await asyncio.gather(*guesses))


async def test_an_old_password_in_a_service_is_checked_once() -> None:
    checks = PasswordChecks(threads=1)
    assert not await checks.check(b"alice", b"old", wrong, "10.0.0.7")
    assert not await checks.check(b"alice", b"old", unexpected, "10.0.0.7")
    assert await checks.check(b"alice with a new hash", b"old", right, "10.0.0.7")


async def test_a_guesser_who_disconnects_is_no_faster() -> None:
    checks = PasswordChecks(threads=1)
    began_s = time.monotonic()
    for each in range(5):
        with anyio.move_on_after(0.01):
            await checks.check(b"alice", b"%d" % each, wrong, "10.0.0.7")
    assert await checks.check(b"alice", b"hers", right, "10.0.0.7")
    assert time.monotonic() - began_s >= FAILURE_S + 0.05
