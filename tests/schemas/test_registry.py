"""Calls that never end take a limited time, and a limited number of threads."""

from __future__ import annotations

import threading

import pytest

from redbroker.schemas import registry
from redbroker.schemas.registry import Registry, UnavailableError


async def test_calls_that_do_not_end_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "THREADS_MAX", 2)
    slow, ended = Registry("http://ann:a@b@127.0.0.1:1", 0.005), threading.Event()
    try:
        for why in ("its response does not end", "its response does not end", "2 requests wait for it"):
            with pytest.raises(UnavailableError, match=rf"registry http://127.0.0.1:1 is unavailable \({why}\)"):
                await slow.call(ended.wait)
    finally:
        ended.set()
