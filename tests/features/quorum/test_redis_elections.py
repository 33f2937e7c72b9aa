"""The error for a Sentinel or a node that does not reply names the reason."""

from typing import Any

import pytest

from redbroker.engine.redis.target import Access, Target
from redbroker.engine.storage import StorageError, parse_address
from redbroker.features.quorum.redis_elections import select_elections

ADDRESS = "127.0.0.1:1"


@pytest.mark.parametrize("redis_cluster", [False, True])
@pytest.mark.parametrize(("error", "reason"), [(TimeoutError(), "timeout"), (ConnectionError("closed"), "closed")])
async def test_the_error_says_why_a_server_does_not_reply(
    monkeypatch: pytest.MonkeyPatch, redis_cluster: bool, error: OSError, reason: str
) -> None:
    async def fail(*arguments: Any) -> list[Any]:
        raise error

    monkeypatch.setattr("redbroker.features.quorum.redis_elections.ask_allowing_errors", fail)
    target = Target((parse_address(ADDRESS),), Access(), sentinel="main")
    elections = select_elections(target, [ADDRESS], redis_cluster=redis_cluster)
    with pytest.raises(StorageError, match=rf"at {ADDRESS} does not reply: {reason}\. "):
        await elections.read_settings()
