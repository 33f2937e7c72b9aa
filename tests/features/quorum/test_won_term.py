"""A leader of the voters keeps its term if their replies are late once, and loses it to a newer one."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from redbroker.engine.redis.connection import Connection, open_connection
from redbroker.engine.redis.target import Access
from redbroker.features.quorum.rules.state import QuorumState, Shard
from redbroker.features.quorum.voter_file import VoterFile
from redbroker.features.quorum.voter_server import VoterServer
from redbroker.features.quorum.won_term import VoterConnections, WonTerm, _background_tasks, claim_term
from tests.support.servers import Server
from tests.support.waiting import until

STATE = QuorumState("c1", {1: "1", 2: "2", 3: "3"}, (Shard("d:1", ("d:1",), {"d:1": "run"}),))


class Local(VoterConnections):
    """Voters in this process. The next `late` commands get no reply in time."""

    def __init__(self, folder: Path) -> None:
        super().__init__(Access())
        self.files = [VoterFile(folder / address) for address in STATE.voters.values()]
        self.servers = {str(number): VoterServer(file, lambda: 1e9) for number, file in enumerate(self.files, 1)}
        self.late = 0
        self.states: list[str] = []  # of each STORE

    async def ask(self, voter: str, *command: Any) -> Any:
        name, *arguments = (str(word).encode() for word in command)
        if name == b"STORE":
            self.states.append(command[-1])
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


async def leader(voters: Local, term: int) -> WonTerm:
    won = await claim_term(voters, "c1", STATE.voters, candidate=1, term=term, quiet_ms=0)
    assert isinstance(won, WonTerm)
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


async def test_a_heartbeat_has_the_state_only_for_a_voter_that_may_lack_it(voters: Local) -> None:
    for number, address in STATE.voters.items():
        await voters.ask(address, "JOIN", "c1", number, STATE.to_json())
    won_term = await leader(voters, 1)

    async def heartbeat() -> list[str]:
        await until(lambda: not _background_tasks)  # a majority does not wait for the third voter
        voters.states.clear()
        assert await won_term.renew()
        return sorted(voters.states)

    assert await heartbeat() == ["", "", ""]
    voters.errors["2"] = "ERR STORE has a wrong argument"
    *_, first = await heartbeat()
    assert await heartbeat() == ["", "", STATE.to_json()]
    assert max(voters.states) is first, "it is encoded once"
    voters.errors.clear()
    voters.late = 1
    assert await won_term.change(lambda state: state.with_event(1, "one more"))
    assert await heartbeat() == ["", "", won_term.state.to_json()]


@pytest.mark.parametrize("closes_early", [False, True])
async def test_calls_that_connect_at_the_same_time_leave_no_connection(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, closes_early: bool
) -> None:
    """Otherwise a command fails when its event loop ends."""
    opened: list[Connection] = []

    async def noted(*arguments: Any, **options: Any) -> Connection:
        opened.append(connection := await open_connection(*arguments, **options))
        return connection

    monkeypatch.setattr("redbroker.features.quorum.won_term.open_connection", noted)
    monkeypatch.setattr("redbroker.features.quorum.won_term.REPLY_S", 30)
    voters = VoterConnections(Access())
    calls = asyncio.gather(*(voters.ask(valkey.address, "PING") for _ in range(2)))
    await asyncio.sleep(0)
    if closes_early:
        voters.close()
    assert await calls == [None if closes_early else b"PONG"] * 2
    voters.close()
    assert len(opened) == 2
    await until(lambda: all(each.closed.is_set() for each in opened), 5)
