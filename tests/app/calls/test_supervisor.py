"""The supervisor of tasks, and the runners that use it."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Coroutine
from typing import Any

import pytest

from redbroker.app.calls.runner import Runner
from redbroker.app.calls.supervisor import Supervisor


async def waits(name: str, events: list[str]) -> None:
    try:
        await asyncio.Event().wait()
    finally:
        events.append(name)


async def fails(error: BaseException) -> None:
    raise error


async def test_the_first_failure_stays_and_other_tasks_run_until_they_are_stopped_in_order() -> None:
    supervisor = Supervisor()
    stopped = list[str]()
    first = ValueError("first")
    names = [str(number) for number in range(20)]
    for name in names:
        supervisor.start(waits(name, stopped))
    own = supervisor.start(waits("own", stopped), stops=False)
    supervisor.start(fails(first), stops=False)
    supervisor.start(fails(ValueError("second")))
    await supervisor.ended.wait()
    supervisor.fail(ValueError("third"))
    assert (supervisor.failure, stopped) == (first, [])
    await supervisor.stop()
    assert stopped == names
    assert own.cancel()


class Steps(Runner):
    failure_message = ""

    def __init__(self, *steps: Coroutine[Any, Any, None]) -> None:
        super().__init__(self.member())
        self.steps = steps
        self.events = list[str]()

    @contextlib.asynccontextmanager
    async def member(self) -> AsyncIterator[None]:
        try:
            yield
        finally:
            self.events.append("left")

    def _start_tasks(self) -> list[asyncio.Task[None]]:
        return [self._supervisor.start(each) for each in (waits("stopped", self.events), *self.steps)]

    async def _drain(self) -> None:
        await self._supervisor.stop()
        self.events.append("drained")

    def health(self) -> dict[str, Any]:
        return {}

    async def is_settled(self) -> bool:
        return True


async def test_a_runner_drains_and_leaves_before_it_raises() -> None:
    runner = Steps(fails(ValueError("broken")))
    with pytest.raises(ValueError, match="broken"):
        await runner.run()
    assert runner.events == ["stopped", "drained", "left"]


async def test_a_runner_leaves_its_group_if_one_of_its_tasks_is_cancelled() -> None:
    runner = Steps(fails(asyncio.CancelledError()))
    with pytest.raises(RuntimeError, match="was cancelled"):
        await asyncio.wait_for(runner.run(), 10)
    assert runner.events == ["stopped", "drained", "left"]
