"""The faults of a service: those of all clients, deploys, and masters without a replica that return with less data."""

import asyncio
import time
from random import Random

from tests.simulation.nemesis import ClientFault, Nemesis, RedisFault
from tests.simulation.redis import MASTER
from tests.simulation.setups import GROUP_MASTER, LOG_MASTER, Layout
from tests.simulation.world import Client, World
from tests.system.faults.lost_records import find_lost_records, read_logs

SAVE_CHANCE = 0.3
"""That a snapshot is taken before a round. So a master can return with the same one twice."""
UNSYNCED_S = (0.1, 0.5, 2.0)
"""The append-only file lacks up to one of these times: less than is between two commits, or all that `everysec` can."""
STOP_S = 120.0
"""A stop can wait for the sends of a process, and for its commit."""
STOPPED_CHANCE = 0.1
"""That a round stops the whole service while a master goes back."""


class ServiceNemesis(Nemesis):
    """With a replica, Redis has its usual faults. Without one, the same master goes back again and again."""

    def __init__(self, world: World, dice: Random, layout: Layout) -> None:
        self._layout = layout
        self._host = dice.choice([LOG_MASTER, GROUP_MASTER]) if layout.setup == "cluster" else MASTER
        self._victim = layout.masters[self._host]
        self._has_snapshots = dice.random() < 0.5
        super().__init__(world, dice)

    def _list_client_faults(self) -> list[ClientFault]:
        return [*super()._list_client_faults(), self.deploy, self.deploy]

    def _list_redis_faults(self) -> list[RedisFault]:
        if self._layout.setup == "replica":
            return super()._list_redis_faults()
        # Any two of them include a restart.
        return [self.restart, self.restart, self.restart, self.flush_scripts]

    async def round(self) -> None:
        """Perhaps take a snapshot, and then cause faults."""
        if self._layout.setup == "replica":
            await super().round()
            return
        if not self._victim.saved_s or self._dice.random() < SAVE_CHANCE:
            self._victim.save()
        if self._dice.random() < STOPPED_CHANCE:
            await self.restart_while_stopped()
        else:
            await super().round()

    async def deploy(self, client: Client) -> None:
        """Stop a process as SIGTERM does, and start another one later."""
        self._begin("deploy", client.place.name)
        await stop(client)
        await self._hold()
        self._world.replace(client)

    async def restart(self) -> None:
        """The master is killed, and returns with its last snapshot, or with an append-only file that lacks its end."""
        victim = self._victim
        self._begin("restart-from-snapshot" if self._has_snapshots else "restart-from-cut-file", self._host)
        if not self._has_snapshots:
            victim.save()
            await asyncio.sleep(self._dice.uniform(0, self._dice.choice(UNSYNCED_S)))
        victim.is_down = True
        down_s = time.monotonic()
        self._network.reset(victim)
        await self._hold()
        earlier_logs = read_logs(victim.command)
        victim.restart()
        victim.is_down = False
        contents = self._layout.describe_contents(self._host)
        self._history.add("went-back", "info", since=victim.saved_s, down=down_s, **contents)
        self._history.add("lost-records", "info", logs=find_lost_records(victim.command, earlier_logs))

    async def restart_while_stopped(self) -> None:
        """No process of the service sees the restart, and the writer fills the lost offsets before one starts."""
        clients = [client for client in self._world.clients if client.kind == "service-runs"]
        self._begin("stop-service", "all")
        await asyncio.gather(*map(stop, clients))
        await self.restart()
        await self._hold()
        for client in clients:
            self._world.replace(client)
        await self._hold()


async def stop(client: Client) -> None:
    """Stop a client, and wait for its end. Another process will do what is left."""
    client.place.replaced = True
    client.place.stop.set()
    async with asyncio.timeout(STOP_S):
        while not client.process.is_dead:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
