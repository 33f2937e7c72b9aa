"""Draws faults from the seed. Each round has one or two, and ends when they are repaired."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from random import Random
from typing import Any

from tests.simulation.network import Trouble
from tests.simulation.processes import Process
from tests.simulation.world import Client, Lines, World

ClientFault = Callable[[Client], Awaitable[None]]
RedisFault = Callable[[], Awaitable[None]]

HELD_S = (0.05, 0.5, 2.0, 8.0)
"""A fault lasts for up to one of these times: below and above timeouts and locks."""
SESSION_S = 60.0
SESSION_CHANCE = 0.05
"""A few pauses are longer than sessions."""
BETWEEN_S = 2.0
CALLBACKS_MAX = 60
AFTER_WRITE_CHANCE = 0.7
WRITES_MAX = 8
WRITES_S = 2.0
EVICTIONS = 3
JUMP_S = 20.0
LONG_JUMP_S = 3_000.0
STEADY = ("events-writes",)
"""The results of streams are only known if this client runs from the beginning to the end."""
RESET_CHANCE = 0.3
"""That connections break before a master dies. Then clients repeat writes that only this master has."""
WHILE_FULL_CHANCE = 0.05
FULL_S = 3.0
WITH_DELAYS = ("delayed-writes", "function-sends", "service-writes", "service-runs")
"""A job of a sender whose clock is an hour ahead is due an hour later, long after the run."""


class Nemesis:
    """Each fault is a method, which returns when it is repaired."""

    def __init__(self, world: World, dice: Random) -> None:
        self._world = world
        self._network = world.network
        self._redis = world.network.redis
        self._dice = dice
        self._history = Lines(world, "nemesis")
        self.counts = Counter[str]()
        self._of_clients = self._list_client_faults()
        self._of_redis = self._list_redis_faults()
        if dice.random() < 0.5:  # with few kinds, a certain pair of them is frequent
            self._of_clients = dice.sample(self._of_clients, 3)
            self._of_redis = dice.sample(self._of_redis, 2)

    def _list_client_faults(self) -> list[ClientFault]:
        """Return the faults of one client. Those that are listed twice are drawn more often."""
        return [
            self.kill,
            self.kill,
            self.pause,
            self.pause,
            self.late_requests,
            self.late_replies,
            self.lose_replies,
            self.break_connections,
            self.break_connections,
            self.jump_clock,
        ]

    def _list_redis_faults(self) -> list[RedisFault]:
        """Return the faults of the storage."""
        return [
            self.failover,
            self.failover,
            self.failover,
            self.pause_replica,
            self.fill_memory,
            self.flush_scripts,
            self.jump_redis_clock,
            self.jump_all_clocks,
            self.evict,
        ]

    async def round(self) -> None:
        """Faults of clients, of Redis, or of both."""
        dice = self._dice
        clients = [each for each in self._world.clients if each.kind not in STEADY]
        handlers = [each for each in clients if each.kind == "sdk-handlers"]
        if handlers and dice.random() < WHILE_FULL_CHANCE:
            await self.kill_while_full(dice.choice(handlers))
            self._history.add("healed", "ok")
            return
        of_clients, of_redis = dice.choice([(1, 0), (1, 0), (2, 0), (0, 1), (1, 1), (1, 1)])
        faults = [dice.choice(self._of_clients)(each) for each in dice.sample(clients, min(of_clients, len(clients)))]
        await asyncio.gather(*faults, *(dice.choice(self._of_redis)() for _ in range(of_redis)))
        self._history.add("healed", "ok")
        await asyncio.sleep(dice.uniform(0, BETWEEN_S))

    # --- processes -----------------------------------------------------------------------------------------------

    async def kill(self, client: Client) -> None:
        if await self._at_some_await(client):
            self._begin("kill-member", client.place.name)
            self._world.kill(client)
            self._history.add("killed", "info", process=client.place.name)
            await self._hold()
            self._world.replace(client)

    async def kill_while_full(self, client: Client) -> None:
        """It can commit offsets, but its retries wait in its memory. Single faults would rarely meet like this."""
        self._begin("fill-memory", "redis")
        self._redis.used_share = 0.99
        await asyncio.sleep(self._dice.uniform(0, FULL_S))
        await self.kill(client)
        self._redis.used_share = 0

    async def pause(self, client: Client) -> None:
        if await self._at_some_await(client):
            self._begin("pause-member", client.place.name)
            await (asyncio.sleep(SESSION_S) if self._dice.random() < SESSION_CHANCE else self._hold())
            client.process.is_paused = False

    async def _at_some_await(self, client: Client) -> bool:
        """Pause a process after some more of its callbacks, or of its writes. False if it has ended before.

        Most callbacks only poll. The moments between two writes are short, and most can go wrong there.
        """
        process = client.process
        writes = iter(range(self._dice.randrange(WRITES_MAX), -1, -1))

        def pause() -> None:
            process.is_paused = True

        if self._dice.random() < AFTER_WRITE_CHANCE:
            self._network.troubles[process.name] = Trouble(on_write=lambda: next(writes, 0) or pause())
            await until_paused(process, WRITES_S)
            del self._network.troubles[process.name]
        if not process.is_paused:
            process.after(self._dice.randint(1, CALLBACKS_MAX), pause)
            await until_paused(process, SESSION_S)
        return not client.process.is_dead

    # --- connections ---------------------------------------------------------------------------------------------

    async def late_requests(self, client: Client) -> None:
        await self._trouble("late-requests", client, Trouble(requests_s=self._dice.choice(HELD_S)))

    async def late_replies(self, client: Client) -> None:
        await self._trouble("late-replies", client, Trouble(replies_s=self._dice.choice(HELD_S)))

    async def lose_replies(self, client: Client) -> None:
        await self._trouble("lose-replies", client, Trouble(loses_replies=True))

    async def break_connections(self, client: Client) -> None:
        await self._trouble("break-connections", client, Trouble(breaks=self._dice.choice([0.1, 0.3, 0.6])))

    async def _trouble(self, name: str, client: Client, trouble: Trouble) -> None:
        """It ends when the last late bytes have arrived."""
        self._begin(name, client.place.name)
        self._network.troubles[client.place.name] = trouble
        await self._hold()
        del self._network.troubles[client.place.name]
        await asyncio.sleep(trouble.requests_s + trouble.replies_s)

    # --- clocks --------------------------------------------------------------------------------------------------

    async def jump_clock(self, client: Client) -> None:
        most_s = JUMP_S if client.kind in WITH_DELAYS else self._dice.choice([JUMP_S, LONG_JUMP_S])
        await self._jump("jump-clock", client.process, most_s)

    async def jump_redis_clock(self) -> None:
        await self._jump("jump-redis-clock", self._network.server, JUMP_S)

    async def jump_all_clocks(self) -> None:
        """As after a sleep of the machine, or if its clock is corrected. They stay so."""
        by_s = self._dice.uniform(-JUMP_S / 4, self._dice.choice([JUMP_S, 5 * JUMP_S]))
        self._begin("jump-all-clocks", "all", seconds=by_s)
        self._world.wall_s += by_s
        for each in self._world.machine.processes:
            self._set_clock(each, by_s)

    async def _jump(self, name: str, process: Process, most_s: float) -> None:
        by_s = self._dice.uniform(-most_s, most_s)
        self._begin(name, process.name, seconds=by_s)
        self._set_clock(process, by_s)
        await self._hold()
        self._set_clock(process, -by_s)

    def _set_clock(self, process: Process, by_s: float) -> None:
        if process is self._network.server:
            from_ms = 1000 * (process.time() + process.wall_s)
            self._history.add("clock", "info", from_ms=from_ms, to_ms=from_ms + 1000 * by_s)
        process.wall_s += by_s

    # --- Redis ---------------------------------------------------------------------------------------------------

    async def failover(self) -> None:
        """The replica confirms no writes, and then gets none. The master dies, and the replica takes its place."""
        self._begin("failover", "redis")
        self._redis.stop_confirming()
        await asyncio.sleep(self._dice.choice([0, 0.1]))
        self._redis.stop_copying()
        await self._hold()
        if self._dice.random() < RESET_CHANCE:
            self._network.reset(self._redis)
            await self._hold()
        self._redis.is_down = True
        self._network.reset(self._redis)
        await self._hold()
        self._redis.promote()
        self._redis.is_down = False
        await self._hold()
        self._redis.replicate()

    async def pause_replica(self) -> None:
        self._begin("pause-replica", "redis")
        self._redis.stop_confirming()
        await self._hold()
        self._redis.replicate()

    async def fill_memory(self) -> None:
        self._begin("fill-memory", "redis")
        self._redis.used_share = self._dice.choice([0.99, 1])  # at first, only RedBroker rejects records
        await self._hold()
        self._redis.used_share = 0

    async def evict(self) -> None:
        self._begin("evict", "redis")
        for _ in range(EVICTIONS):
            self._redis.evict()
            await self._hold()

    async def flush_scripts(self) -> None:
        """A script that is sent again runs after the commands behind it. One flush would rarely show what follows."""
        self._begin("flush-scripts", "redis")
        self._redis.flush_scripts()
        self._redis.keeps_scripts = False
        await self._hold()
        self._redis.keeps_scripts = True

    def _begin(self, name: str, target: str, **more: Any) -> None:
        self.counts[name] += 1
        self._history.add("fault", "invoke", id=self.counts.total(), name=name, target=target, **more)

    async def _hold(self) -> None:
        await asyncio.sleep(self._dice.uniform(0, self._dice.choice(HELD_S)))


async def until_paused(process: Process, timeout_s: float) -> None:
    """Wait until a process is paused or has ended, but not for longer than this."""
    end_s = process.time() + timeout_s
    while not (process.is_paused or process.is_dead) and process.time() < end_s:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
