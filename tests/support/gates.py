"""Holds the calls of a function, to show that something else does not wait for them."""

import asyncio
from typing import Any

import pytest


class Gate:
    """Holds each call of an asynchronous function of a module, class or object until `is_open` is set."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, owner: Any, name: str) -> None:
        self.is_open = asyncio.Event()
        self.is_reached = asyncio.Event()
        self.was_given_up = False
        function = getattr(owner, name)

        async def call(*arguments: Any, **keywords: Any) -> Any:
            self.is_reached.set()
            try:
                await self.is_open.wait()
            except asyncio.CancelledError:
                self.was_given_up = True
                raise
            return await function(*arguments, **keywords)

        monkeypatch.setattr(owner, name, call)
