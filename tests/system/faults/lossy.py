"""The set-ups whose storage loses acknowledged records. Services must still handle all that is left."""

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from examples.processes import Listener
from tests.system.faults.drawn_options import ServiceOptions
from tests.system.faults.lossy_kafka import LossyKafka, lossy_kafka
from tests.system.faults.lossy_redis import LossyRedis, lossy_redis
from tests.system.faults.nemesis import Begin
from tests.system.faults.versions import Version
from tests.system.faults.world import SHARE_SETTINGS, Worker, World

LOSSY_SETUPS = {
    "snapshot": "one server that returns from a snapshot",
    "aof": "one server that returns from a cut append-only file",
    "log": "a cluster in which the master of the logs returns from a snapshot",
    "group": "a cluster in which the master of the groups returns from a snapshot",
    "kafka": "three brokers",
}
NOT_NEEDED = "this set-up has no such faults"


@dataclass
class LossyWorld:
    """The processes of a set-up, the name and version of its server, and the faults of its storage."""

    world: World
    server: str
    faults: dict[str, Begin]


@contextlib.contextmanager
def a_lossy_world(
    setup: str,
    history: Path,
    services: Sequence[ServiceOptions],
    *,
    binary: str | None,
    version: Version,
    listener: Listener,
) -> Iterator[LossyWorld]:
    """Start the storage of a set-up, and with Redis one worker of `version`. `listener` gets its output."""
    with contextlib.ExitStack() as stack:
        storage: LossyKafka | LossyRedis
        if setup == "kafka":
            storage = stack.enter_context(lossy_kafka(services, history))
        else:
            storage = stack.enter_context(lossy_redis(setup, services, binary))
        world = World(storage, history, network=NOT_NEEDED, disks=NOT_NEEDED)
        stack.callback(world.late.close)
        stack.callback(world.close)
        if isinstance(storage, LossyKafka):
            server = storage.name
        else:
            server = world.server
            worker = Worker(storage.url, world.late, environment=SHARE_SETTINGS, version=version, listener=listener)
            world.workers.append(worker)
        yield LossyWorld(world, server, storage.faults)
