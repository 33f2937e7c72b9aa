"""Calls in child processes: their start, their reuse and their end."""

import asyncio
import contextlib
import ctypes
import faulthandler
import itertools
import mmap
import os
import resource
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from redbroker.base.background import cancel_and_wait
from redbroker.features.jobs.app.processes import child, child_loop
from redbroker.features.jobs.app.processes.child import ProcessDiedError
from tests.support.children import children, exists
from tests.support.waiting import until

pytestmark = pytest.mark.slow


def own_pid(_: Any, pause_s: float = 0) -> int:
    time.sleep(pause_s)
    return os.getpid()


def hang(report: Any) -> None:
    """Start programs in this process group, in another one and in another session. Then block all Python code."""
    groups: list[dict[str, Any]] = [{}, {"process_group": 0}, {"start_new_session": True}]
    report([os.getpid(), *(subprocess.Popen(["sleep", "100"], **each).pid for each in groups)])
    ctypes.PyDLL(None).sleep(100)


async def test_children_start_on_demand_and_are_reused() -> None:
    async with children(own_pid, most=3) as c:
        assert len({await c.run(own_pid) for _ in range(5)} - {os.getpid()}) == 1
        pids = set(await asyncio.gather(*(c.run(own_pid, 0.02) for _ in range(12))))
        assert len(pids) == 3
    assert not any(map(exists, [*pids, c.template.pid]))


@pytest.mark.parametrize("times", [1, 1000])
async def test_a_cancellation_returns_after_the_child_and_its_programs_have_ended(times: int) -> None:
    async with children(hang, own_pid, most=1) as c:
        reported: asyncio.Queue[list[int]] = asyncio.Queue()
        call = asyncio.create_task(c.run(hang, on_progress=reported.put_nowait))
        pids = await reported.get()
        assert all(map(exists, pids))
        for _ in range(times):
            call.cancel()
            await asyncio.sleep(0)
        await asyncio.wait([call])
        assert call.cancelled()
        assert not any(map(exists, pids)), "not even as zombies"
        assert await c.run(own_pid) not in pids


@pytest.mark.parametrize(
    ("how", "text"),
    [("fault", "was killed by SIGSEGV"), ("kill", "SIGKILL, for example because memory"), ("exit", "with status 3")],
)
async def test_a_child_that_dies_fails_only_its_call(how: str, text: str, tmp_path: Path) -> None:
    def die(report: Any) -> None:
        faulthandler.disable()
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        report(subprocess.Popen(["sleep", "100"]).pid)
        if how == "fault":
            ctypes.string_at(0)
        if how == "kill":
            signal.raise_signal(signal.SIGKILL)
        os._exit(3)

    def wait(_: Any) -> str:
        while not (tmp_path / "died").exists():
            time.sleep(0.005)
        return "done"

    async with children(die, wait) as c:
        other = asyncio.create_task(c.run(wait))
        programs = list[int]()
        with pytest.raises(ProcessDiedError, match=text):
            await c.run(die, on_progress=programs.append)
        assert not exists(programs[0])
        (tmp_path / "died").touch()
        assert await other == "done"


async def test_a_child_that_dies_without_a_call_is_replaced(caplog: pytest.LogCaptureFixture) -> None:
    async with children(own_pid, most=1) as c:
        os.kill(first := await c.run(own_pid), signal.SIGKILL)
        await until(lambda: "It had no job" in caplog.text)
        assert await c.run(own_pid) != first


async def test_no_descriptor_is_left_whenever_a_call_is_cancelled() -> None:
    def count(pid: int) -> int:
        return len(os.listdir(f"/proc/{pid}/fd"))

    before = count(os.getpid())
    async with children(own_pid, most=1) as c:
        first = await c.run(own_pid)
        counts = [count(each) for each in (os.getpid(), c.template.pid, first)]
        for steps in range(20):
            call = asyncio.create_task(c.run(own_pid, 100))
            for _ in range(steps):
                await asyncio.sleep(0 if steps < 15 else 0.002)
            await cancel_and_wait(call)
        last = await c.run(own_pid)
        await until(lambda: [count(each) for each in (os.getpid(), c.template.pid, last)] == counts, 5)
    await until(lambda: count(os.getpid()) <= before, 5)


async def test_a_fork_that_fails_fails_only_its_call(monkeypatch: pytest.MonkeyPatch) -> None:
    forks = itertools.count()
    fork = os.fork

    def limited() -> int:
        if next(forks) == 1:
            raise BlockingIOError(11, "")
        return fork()

    monkeypatch.setattr(os, "fork", limited)
    async with children(own_pid) as c:
        with pytest.raises(OSError, match="No child process can be started: Resource temporarily unavailable"):
            await c.run(own_pid)
        assert await c.run(own_pid)


async def test_the_event_loop_continues_during_large_values() -> None:
    def echo(_: Any, value: bytes) -> bytes:
        return value

    async with children(echo) as c:
        value = os.urandom(1 << 20) * 16
        await c.run(echo, b"")
        call = asyncio.create_task(c.run(echo, value))
        steps = 0
        while not call.done():
            await asyncio.sleep(0)
            steps += 1
        assert call.result() == value
    assert steps > 64, "a step moves at most 256 KiB"


async def test_a_child_that_has_grown_is_replaced_after_its_call(monkeypatch: pytest.MonkeyPatch) -> None:
    kept: list[mmap.mmap] = []

    def leak(_: Any, size: int) -> int:
        kept.append(mmap.mmap(-1, size))  # new pages: malloc would use those that earlier tests have freed
        kept[-1][:: mmap.PAGESIZE] = b"x" * (size // mmap.PAGESIZE)
        return os.getpid()

    monkeypatch.setattr(child_loop, "GROWTH_BYTES", 1)
    real = child_loop._measure_memory_bytes
    monkeypatch.setattr(child_loop, "_measure_memory_bytes", lambda: real() - first[0])  # without the memory of pytest
    first: list[int] = []
    async with children(leak, most=1, around=lambda: contextlib.nullcontext(first.append(real()))) as c:
        pids = [await c.run(leak, size << 20) for size in (20, 1, 1, 30, 1)]
    assert pids[:4] == [pids[0]] * 4
    assert pids[4] != pids[0]


async def test_progress_arrives_in_order_and_ends_with_the_last_value(tmp_path: Path) -> None:
    def count(report: Any) -> None:
        for number in range(20_000):
            report(number)
        while not (tmp_path / "seen").exists():
            time.sleep(0.005)
        report("almost")
        report("last")

    async with children(count) as c:
        seen: list[Any] = []
        call = asyncio.create_task(c.run(count, on_progress=seen.append))
        await until(lambda: 19_999 in seen)
        assert seen == sorted(seen)
        assert len(seen) < 1000
        (tmp_path / "seen").touch()
        await call
        assert seen[-1] == "last"


async def test_hooks_run_at_the_start_and_the_orderly_end_of_each_child(tmp_path: Path) -> None:
    @contextlib.contextmanager
    def around() -> Iterator[None]:
        (tmp_path / f"start-{os.getpid()}").touch()
        yield
        (tmp_path / f"end-{os.getpid()}").touch()

    async with children(own_pid, around=around) as c:
        pids = await asyncio.gather(c.run(own_pid), c.run(own_pid))
        assert set(os.listdir(tmp_path)) == {f"start-{pid}" for pid in pids}
    assert set(os.listdir(tmp_path)) == {f"{when}-{pid}" for pid in pids for when in ("start", "end")}


async def test_hooks_that_fail_or_hang_block_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    @contextlib.contextmanager
    def around() -> Iterator[None]:
        how = (tmp_path / "how").read_text()
        if how == "raise":
            raise KeyError("model")
        time.sleep(100 if how == "hang" else 0)
        yield
        time.sleep(100)

    monkeypatch.setattr(child, "END_S", 0.2)
    async with children(own_pid, most=1, around=around) as c:
        (tmp_path / "how").write_text("raise")
        with pytest.raises(KeyError, match="model"):
            await c.run(own_pid)
        (tmp_path / "how").write_text("hang")
        with monkeypatch.context() as patch, pytest.raises(TimeoutError, match="around_process hooks"):
            patch.setattr(child, "START_S", 0.3)
            await c.run(own_pid)
        (tmp_path / "how").write_text("")
        pid = await c.run(own_pid)
    assert not exists(pid)
    assert f"Child process {pid} is killed" in caplog.text
