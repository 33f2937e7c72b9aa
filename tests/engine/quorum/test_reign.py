"""A leader of the voters keeps its term if their replies are late once, and loses it to a newer one."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from redbroker.engine.quorum.reign import Reign, VoterConnections, claim
from redbroker.engine.quorum.voter_file import VoterFile
from redbroker.engine.quorum.voter_server import VoterServer
from redbroker.engine.redis.target import Access
from redbroker.machines.quorum.state import QuorumState, Shard

STATE = QuorumState("c1", {1: "1", 2: "2", 3: "3"}, (Shard("d:1", ("d:1",), {"d:1": "run"}),))


class Local(VoterConnections):
    """Voters in this process. The next `late` commands get no reply in time."""

    def __init__(self, folder: Path) -> None:
        super().__init__(Access())
        self.files = [VoterFile(folder / address) for address in STATE.voters.values()]
        self.servers = {str(number): VoterServer(file, lambda: 1e9) for number, file in enumerate(self.files, 1)}
        self.late = 0

    async def ask(self, voter: str, *command: Any) -> Any:
        name, *arguments = (str(word).encode() for word in command)
        if self.late:
            self.late -= 1
            await asyncio.sleep(0.01)
            return None
        reply = await self.servers[voter].run(name.decode(), arguments)
        return [each.encode() if isinstance(each, str) else each for each in reply] if name != b"JOIN" else reply


@pytest.fixture
def voters(tmp_path: Path) -> Iterator[Local]:
    local = Local(tmp_path)
    yield local
    for file in local.files:
        file.close()


async def leader(voters: Local, term: int) -> Reign:
    won = await claim(voters, "c1", STATE.voters, candidate=1, term=term, quiet_ms=0)
    assert isinstance(won, Reign)
    return won


async def test_late_replies_do_not_end_a_reign_but_a_newer_one_does(voters: Local) -> None:
    for number, address in STATE.voters.items():
        await voters.ask(address, "JOIN", "c1", number, STATE.to_json())
    first = await leader(voters, 1)
    voters.late = 5
    assert await first.renew()
    voters.late = 5
    assert await first.change(lambda state: state.with_event(1, "one more"))
    second = await leader(voters, 2)
    assert second.state.events[-1].text == "one more"
    assert not await first.renew()
    voters.late = 1_000
    assert not await second.renew()
