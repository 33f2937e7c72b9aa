"""Stops subscriptions, which no error of a handler does."""

from collections.abc import Callable
from typing import Any

import pytest

from redbroker.app.handlers.runner import SubscriptionRunner


def break_runner(monkeypatch: pytest.MonkeyPatch, check: Callable[[bytes], object]) -> None:
    """Call `check` with the value of a record outside of its attempt, so that an error stops the subscription."""
    handle = SubscriptionRunner._handle

    async def check_and_handle(runner: SubscriptionRunner, records: list[Any]) -> None:
        check(records[0].value)
        await handle(runner, records)

    monkeypatch.setattr(SubscriptionRunner, "_handle", check_and_handle)
