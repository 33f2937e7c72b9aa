"""The commands of a voter: what it promises is on disk, and wrong or damaged input changes nothing."""

import asyncio
import logging
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from redbroker.features.quorum import voter_server
from redbroker.features.quorum.rules.state import QuorumState, Shard
from redbroker.features.quorum.rules.voter import compute_state_digest
from redbroker.features.quorum.voter_file import VoterFile
from redbroker.features.quorum.voter_port import CommandError
from redbroker.features.quorum.voter_server import STEP_MAX, VoterServer

STATE = QuorumState("c1", {1: "a:1", 2: "b:1", 3: "c:1"}, (Shard("d:1", ("d:1",), {"d:1": "run"}),)).to_json().encode()
NOW_MS = 1e9


def start(folder: Path) -> VoterServer:
    """A voter as after a start; its last process was killed."""
    file = VoterFile(folder)
    server = VoterServer(file, lambda: NOW_MS)
    server.voter.renewed_ms = 0.0  # no leader is active
    return server


@pytest.fixture
def voter(tmp_path: Path) -> Iterator[VoterServer]:
    """A voter without a cluster."""
    server = start(tmp_path)
    yield server
    server._file.close()


async def run(voter: VoterServer, command: str, *more: bytes) -> object:
    """Run a command of words."""
    name, *arguments = command.split()
    return await voter.run(name, [*(word.encode() for word in arguments), *more])


async def test_promises_survive_a_restart(tmp_path: Path) -> None:
    voter = start(tmp_path)
    assert await run(voter, "JOIN c1 2", STATE) == b"OK"
    assert await run(voter, "VOTE c1 2 7 1:a 0") == [1, 0, 1, STATE.decode()]
    assert await run(voter, "STORE c1 2 7 1:a 2", STATE) == [1]
    voter._file.close()
    again = start(tmp_path)
    assert await run(again, "VOTE c1 2 7 3:b 0") == [0, 7, "1:a"]
    assert (await run(again, "STATUS"))[:4] == ["c1", 2, 7, "1:a"]  # type: ignore[index]
    assert again.voter.entry == (7, 2, STATE.decode())
    again._file.close()
    (tmp_path / "voter.json").unlink()
    emptied = start(tmp_path)
    with pytest.raises(CommandError, match=r"EMPTY .* remove-voter HOST:PORT`, then add-voter"):
        await run(emptied, "VOTE c1 2 8 3:b 0")
    emptied._file.close()


@pytest.mark.parametrize("command", ["VOTE c1 1 9 1:a 0", "VOTE c2 2 9 1:a 0", "STORE c1 3 9 1:a 9 x", "JOIN c2 1 "])
async def test_a_copied_folder_does_not_vote_for_another_voter(voter: VoterServer, command: str) -> None:
    """The leader asks each address for the vote of the voter that should be there."""
    await run(voter, "JOIN c1 2", STATE)
    with pytest.raises(CommandError, match="OTHER this is voter 2 of the cluster c1"):
        await run(voter, command, *([b""] if "JOIN" in command else []))


@pytest.mark.parametrize(
    "command",
    [
        "VOTE c1 2 -1 1:a 0",
        f"VOTE c1 2 {2**62} 1:a 0",
        f"VOTE c1 2 {STEP_MAX + 1} 1:a 0",
        "VOTE c1 2 ٣ 1:a 0",
        "VOTE c1 2 1_0 1:a 0",
        "VOTE c1 2 1 1:a nan",
        f"VOTE c1 2 1 {'a' * 65} 0",
        f"VOTE c1 2 {'9' * 5_000} 1:a 0",
        "STORE c1 2 1 1:a 9 x",
        "STORE c1 2 1 1:a 9 {}",
        "STORE c1 2 1 1:a 9 []",
        f"STORE c1 2 1 1:a {2**53} x",
        f"STORE c1 2 1 1:a 9 {'[' * 100_000}",
        "JOIN c1 2 x",
        f"JOIN {'c' * 65} 2 x",
    ],
)
async def test_wrong_arguments_change_nothing(voter: VoterServer, command: str) -> None:
    await run(voter, "JOIN c1 2", STATE)
    before = await run(voter, "STATUS")
    with pytest.raises(ValueError):
        await run(voter, command)
    assert await run(voter, "STATUS") == before


async def test_a_full_disk_stops_only_the_votes(
    voter: VoterServer, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    await run(voter, "JOIN c1 2", STATE)
    (tmp_path / "voter.new").symlink_to("/dev/full")
    with caplog.at_level(logging.ERROR):
        for _ in range(3):
            with pytest.raises(CommandError, match=r"DISK .* No space left on device"):
                await run(voter, "VOTE c1 2 7 1:a 0")
    assert len(caplog.records) == 1
    assert voter.voter.term == 0
    (tmp_path / "voter.new").unlink()
    assert await run(voter, "VOTE c1 2 7 1:a 0") == [1, 0, 1, STATE.decode()]


async def test_a_disk_that_hangs_stops_only_the_votes(
    voter: VoterServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(voter_server, "BUSY_S", 0.05)
    await run(voter, "JOIN c1 2", STATE)
    os.mkfifo(tmp_path / "voter.new")  # a write waits until something reads
    hanging = asyncio.create_task(run(voter, "VOTE c1 2 7 1:a 0"))
    await asyncio.sleep(0.05)
    with pytest.raises(CommandError, match="BUSY"):
        await run(voter, "VOTE c1 2 7 3:b 0")
    assert (await run(voter, "STATUS"))[2] == 0  # type: ignore[index]
    with (tmp_path / "voter.new").open("rb"), pytest.raises(CommandError, match="DISK"):  # fsync rejects it
        await hanging


async def test_a_change_ends_although_its_client_disconnects(voter: VoterServer) -> None:
    """Otherwise two threads could write the file at once."""
    await run(voter, "JOIN c1 2", STATE)
    first = asyncio.create_task(run(voter, "VOTE c1 2 7 1:a 0"))
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    first.cancel()
    assert await run(voter, "VOTE c1 2 7 3:b 0") == [0, 7, "1:a"]


async def test_a_state_is_sent_only_to_those_who_lack_it(voter: VoterServer) -> None:
    await run(voter, "JOIN c1 2", STATE)
    plain = ["c1", 2, 0, "", 0, 0, 1, STATE.decode()]
    assert await run(voter, "STATUS") == plain
    assert await run(voter, "STATUS other") == [*plain, False, True]
    assert await run(voter, "STATUS", compute_state_digest(STATE.decode())) == [*plain[:-1], 0, False, True]


async def test_a_voter_is_current_only_just_after_it_has_confirmed_a_heartbeat(
    voter: VoterServer, tmp_path: Path
) -> None:
    async def current() -> object:
        return (await run(voter, "STATUS x"))[-2]  # type: ignore[index]

    await run(voter, "JOIN c1 2", STATE)
    await run(voter, "STORE c1 2 7 1:a 2", STATE)
    assert await current()
    voter._clock_ms = lambda: NOW_MS + voter_server.CURRENT_MS
    assert await run(voter, "STORE c1 2 6 3:b 2", STATE) == [0, 7, "1:a"]
    assert not await current()
    assert await run(voter, "STORE c1 2 7 1:a 2", b"") == [1]
    assert await current()
    with pytest.raises(ValueError):
        await run(voter, "STORE c1 2 7 1:a 3", b"")
    (tmp_path / "voter.new").symlink_to("/dev/full")
    with pytest.raises(CommandError, match="DISK"):
        await run(voter, "STORE c1 2 7 1:a 3", STATE)
    assert not await current()
