"""Under drawn faults, each process gets each event that was sent after its start, in the order of its partition.

The processes have the real storage, on the simulated network and Redis of tests/simulation. The model is the list of
acknowledged sends. Before a step destroys records, all processes must have caught up, so nothing is excused.
"""

import asyncio
import contextlib
import sys
import time
from collections.abc import Callable, Coroutine
from random import Random
from typing import Any

import pytest

from redbroker import Admin, Context, RedBroker
from tests.simulation.network import Network
from tests.simulation.processes import Machine, Process
from tests.simulation.redis import MASTER, Redis
from tests.simulation.world import URL
from tests.support.repetitions import seeds
from tests.support.virtual_time import WALL_S

pytestmark = pytest.mark.slow

STEPS = 20
CATCH_UP_S = 120
SKEW_S = 20
DAY_MS = 86_400_000


class Pod:
    """A web server. `due` are the events that it must get, and `received` has (event, partition) of each call."""

    def __init__(self, world: World, name: str) -> None:
        self.is_cut_off = False
        self.has_started = False
        self.due: list[int] = []
        self.received: list[tuple[int, int]] = []
        self.process = world.add_process(name)
        self.process.wall_s += world.dice.uniform(-SKEW_S, SKEW_S)
        self.process.connect = self._connect
        self.app = RedBroker(URL, service_name=name)
        self._world = world
        self._stop = asyncio.Event()
        self.task = self.process.create_task(self._serve())

    async def _connect(self, process: Process, factory: Any, host: str) -> Any:
        if self.is_cut_off:
            raise ConnectionRefusedError(111, "Connection refused")
        return await self._world.network.connect(process, factory, host)

    async def _serve(self) -> None:
        @self.app.topic("prices", value=int, partitions=2).subscribe(broadcast=True)
        async def note(event: int, ctx: Context) -> None:
            self.received.append((event, ctx.record.partition))

        async with self.app.sending("a web framework"):
            self.has_started = True
            await self._stop.wait()

    def stop(self) -> None:
        self.process.call_soon(self._stop.set)

    def list_missing(self) -> list[int]:
        return sorted(set(self.due) - {event for event, _ in self.received})


class World:
    """Redis, the pods, and the steps that can be drawn. They run in the process `main`, which also sends."""

    def __init__(self, seed: int) -> None:
        self.dice = Random(seed)
        self.machine = Machine()
        self.redis = Redis(has_replica=seed % 2 == 1)
        self.network = Network(self.machine, Random(seed), {MASTER: self.redis})
        self.main = self.add_process("main")
        self.pods: list[Pod] = []
        self.steps: list[str] = []
        self._event_count = 0

    def add_process(self, name: str) -> Process:
        process = Process(self.machine, name)
        process.connect = self.network.connect
        process.wall_s = WALL_S
        return process

    async def run(self) -> None:
        await self.start_pod()
        steps: list[Callable[[], Coroutine[Any, Any, Any]]] = [
            *[self.send] * 3,
            self.start_pod,
            self.pause,
            self.add_partition,
            self.cut_off_pod,
            self.start_pod_cut_off,
            self.start_pod_in_outage,
            self.lose_last_writes,
            self.lose_everything,
            self.create_topic_again,
        ]
        for step in self.dice.choices(steps, k=STEPS):
            self.steps.append(step.__name__)
            await step()
        await self.send()
        await self.check()
        while self.pods:
            await self._stop_oldest_pod()

    async def check(self) -> None:
        """Wait until each pod has all that is due, and check the order."""
        await self._wait(lambda: not any(pod.list_missing() for pod in self.pods))
        for pod in self.pods:
            assert not pod.list_missing(), (pod.process.name, self.steps, pod.app.health())
            for partition in {partition for _, partition in pod.received}:
                events = [event for event, source in pod.received if source == partition]
                assert events == sorted(set(events)), (pod.process.name, self.steps)

    # --- steps ---------------------------------------------------------------------------------------------------

    async def send(self) -> None:
        """Send some events from a new process. Some have the time of yesterday."""
        app = RedBroker(URL)
        prices = app.topic("prices", value=int, partitions=2)
        async with app.sending():
            for _ in range(self.dice.randint(1, 8)):
                self._event_count += 1
                started_pods = [pod for pod in self.pods if pod.has_started]
                is_old = self.dice.random() < 0.5
                timestamp_ms = int(time.time() * 1000) - DAY_MS if is_old else None
                await prices.send(self._event_count, key=self.dice.randbytes(4), timestamp_ms=timestamp_ms)
                for pod in started_pods:
                    pod.due.append(self._event_count)

    async def pause(self) -> None:
        await asyncio.sleep(self.dice.choice([0.1, 3, 40, 90]))

    async def start_pod(self, *, is_cut_off: bool = False) -> Pod:
        pod = Pod(self, f"pod-{len(self.steps)}")
        pod.is_cut_off = is_cut_off
        self.pods.append(pod)
        await self._wait(lambda: pod.has_started or pod.task.done(), step_s=0.001)
        assert pod.has_started, pod.task.exception()
        if len(self.pods) > 3 and not (is_cut_off or self.redis.is_down):
            await self.check()
            await self._stop_oldest_pod()
        return pod

    async def add_partition(self) -> None:
        await self.send()  # so the topic exists
        async with Admin(URL) as admin:
            await admin.add_partitions("prices", (await admin.list_topics())["prices"] + 1, force=True)
        await self.send()

    async def cut_off_pod(self) -> None:
        async with self._cut_off(self.dice.choice(self.pods)):
            await self.dice.choice([self.send, self.add_partition])()
            await self.pause()

    async def start_pod_cut_off(self) -> None:
        """Redis runs on, so no leader epoch shows which events are newer than the pod."""
        pod = await self.start_pod(is_cut_off=True)
        await self.send()
        await self.pause()
        pod.is_cut_off = False

    async def start_pod_in_outage(self) -> None:
        """Others send between the return of Redis and that of the pod."""
        await self.check()
        self._stop_redis()
        if self.dice.random() < 0.3:
            self.redis.command("FLUSHALL")
        self.redis.save()
        pod = await self.start_pod()
        await self.pause()
        async with self._cut_off(pod):
            self._start_redis()
            await self.send()

    async def lose_last_writes(self) -> None:
        await self.send()
        self.redis.save()
        lost_step = self.dice.choice([self.send, self.add_partition])
        await lost_step()
        async with self._destroying():
            self._stop_redis()
            await asyncio.sleep(1)  # leader epochs count seconds
            self._start_redis()

    async def lose_everything(self) -> None:
        async with self._destroying():
            self._stop_redis()
            self.redis.command("FLUSHALL")
            self.redis.save()
            self._start_redis()

    async def create_topic_again(self) -> None:
        await self.send()
        async with self._destroying(), Admin(URL) as admin:
            await admin.delete_topic("prices")

    # --- inside --------------------------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def _destroying(self) -> Any:
        """After the block, new events take the offsets of the destroyed ones, while one pod cannot see that."""
        await self.check()
        async with self._cut_off(self.dice.choice(self.pods)):
            yield
            if self.dice.random() < 0.5:
                await self.pause()
            await self.send()
            await self.send()

    @contextlib.asynccontextmanager
    async def _cut_off(self, pod: Pod) -> Any:
        pod.is_cut_off = True
        for link in [link for link in self.network.links if link.process is pod.process]:
            link.reset()
        yield
        pod.is_cut_off = False

    def _stop_redis(self) -> None:
        self.redis.is_down = True
        self.network.reset(self.redis)

    def _start_redis(self) -> None:
        self.redis.restart()
        self.redis.is_down = False

    async def _stop_oldest_pod(self) -> None:
        pod = self.pods.pop(0)
        pod.stop()
        await self._wait(pod.task.done)
        pod.task.result()

    async def _wait(self, condition: Callable[[], bool], step_s: float = 0.25) -> None:
        deadline_s = time.monotonic() + CATCH_UP_S
        while not condition() and time.monotonic() < deadline_s:  # noqa: ASYNC110 - another process changes it
            await asyncio.sleep(step_s)


@pytest.mark.timeout(300)
@pytest.mark.parametrize("seed", seeds(quick=2, total=40))
def test_each_process_gets_each_event_from_its_start_on(seed: int) -> None:
    world = World(seed)
    simulate(world, world.run())


async def send_old(event: int, partition: int = 0) -> None:
    app = RedBroker(URL)
    prices = app.topic("prices", value=int, partitions=2)
    async with app.sending():
        await prices.send(event, partition=partition, timestamp_ms=int(time.time() * 1000) - DAY_MS)


@pytest.mark.parametrize("is_down", [True, False])
def test_a_start_without_redis_gets_only_the_later_events_with_old_timestamps(is_down: bool) -> None:
    world = World(seed=0)

    async def play() -> None:
        await send_old(1)
        await asyncio.sleep(600)
        if is_down:
            world.redis.save()
            world._stop_redis()
        pod = await world.start_pod(is_cut_off=True)
        async with world._cut_off(pod):
            if is_down:
                world._start_redis()
            await send_old(2)
        await world._wait(lambda: bool(pod.received))
        await world._stop_oldest_pod()
        assert pod.received == [(2, 0)]

    simulate(world, play())


@pytest.mark.parametrize("is_lost", [True, False])
def test_a_partition_is_read_again_only_if_it_was_lost_and_added_again(is_lost: bool) -> None:
    world = World(seed=0)

    async def add_partition() -> None:
        async with Admin(URL) as admin:
            await admin.add_partitions("prices", 3, force=True)

    async def play() -> None:
        pod = await world.start_pod()
        world.redis.save()
        await add_partition()
        await send_old(1, partition=2)
        await world._wait(lambda: bool(pod.received))
        async with world._cut_off(pod):
            if not is_lost:
                world.redis.save()
            world._stop_redis()
            await asyncio.sleep(1)
            world._start_redis()
            if is_lost:
                await add_partition()
            await send_old(2, partition=2)
            await send_old(3, partition=2)
        await world._wait(lambda: (3, 2) in pod.received)
        await world._stop_oldest_pod()
        assert pod.received == [(1, 2), (2, 2), (3, 2)]

    simulate(world, play())


def simulate(world: World, main: Coroutine[Any, Any, None]) -> None:
    hooks = sys.get_asyncgen_hooks()
    try:
        world.machine.run(world.main.create_task(main))
    finally:
        asyncio._set_running_loop(None)
        sys.set_asyncgen_hooks(*hooks)
        for process in world.machine.processes:
            process._thread_id = None  # type: ignore[assignment]  # or it counts as running
            process.close()
