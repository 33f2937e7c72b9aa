"""Services with drawn options as the load of a run, and the faults of their processes."""

import asyncio
import contextlib
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from tests.system.faults.drawn_options import ServiceOptions, Surroundings, draw_service, name_service
from tests.system.faults.drawn_service import describe_service
from tests.system.faults.history import History, read_new_lines
from tests.system.faults.lost_records import describe_stored_reports
from tests.system.faults.nemesis import Begin, Fault, Nemesis, Skipped
from tests.system.faults.place import REMOTE
from tests.system.faults.versions import Version
from tests.system.faults.world import World

WRITES = "service-writes"
RUNS = "service-runs"
SERVICES = (WRITES, RUNS, RUNS)
"""The clients of each service."""
SERVICES_MAX = 100
"""In one run. So each seed has services of its own."""
REMOTE_EVERY = 3
"""Every third service goes through the workers, if the run has some."""
RATE = 10.0
"""What the writer of a service sends per second. A handler without concurrency can keep up with that."""
QUIET_S = 75.0
"""After so long, the session, the locks and the transactions of a killed process have ended."""
BEGIN_S = 240.0
RESUME_S = 60.0
POLL_S = 0.5


def draw_services(seed: int, count: int, surroundings: Surroundings) -> list[ServiceOptions]:
    """Return the services of a run."""
    first = seed * SERVICES_MAX
    return [draw_service(name_service(number, surroundings)) for number in range(first, first + count)]


def start_services(world: World, services: list[ServiceOptions], rate: float, version: Version) -> None:
    """Start the processes of the services, and wait until each service has handled a record and a job."""
    for number, service in enumerate(services, 1):
        is_remote = bool(world.workers) and number % REMOTE_EVERY == 0
        prefix = REMOTE if is_remote else ""
        for kind in SERVICES:
            world.client(prefix + kind, service.name, service.handler.partitions, rate, version=version)
    if missing := wait_for_work(world, BEGIN_S):
        raise RuntimeError(f"services that did not begin: {sorted(missing)}")


def wait_for_work(world: World, timeout_s: float = RESUME_S) -> set[str]:
    """Wait until all processes of services have started, and each service has handled another record and job.

    So faults meet services that work, also on a busy machine. Returns what is missing at the timeout.
    """
    processes = list_running(world)
    missing = set(processes)
    for name in processes:
        missing |= {f"{kind} of {world.topic_of(name)}" for kind in ("record", "job")}
    began_s = time.monotonic()
    with world.history.open("rb") as history:
        while missing and time.monotonic() < began_s + timeout_s:
            time.sleep(POLL_S)
            for op in read_new_lines(history):
                if op["f"] == "service-start":
                    missing.discard(op["by"])
                elif op["f"] == "service-call" and op["at"] > began_s:
                    missing.discard(f"{op['kind']} of {world.topic_of(op['by'])}")
    return missing


def list_running(world: World) -> list[str]:
    """Return the names of the processes that handle records and jobs."""
    return [name for name, process in world.clients.items() if RUNS in name and process.poll() is None]


def describe_services(url: str, history: Path, services: list[ServiceOptions]) -> None:
    """Write to the history what the topics of the services have at the end, and the losses that Redis has stored."""
    log = History(history, "final")
    for service in services:
        asyncio.run(describe_service(service.name, url, log))
    if not url.startswith("kafka://"):
        asyncio.run(describe_stored_reports(url, log))
    log.close()


def deploy_services(nemesis: Nemesis) -> Fault:
    """All processes of half of the services stop cleanly. New ones begin at the offsets that they have committed."""
    world = nemesis.world
    running = list_running(world)
    services = sorted({world.topic_of(name) for name in running})
    deployed = nemesis.random.sample(services, (len(services) + 1) // 2)
    names = [name for name in running if world.topic_of(name) in deployed]
    world.stop_clients(names)

    def start() -> None:
        for name in names:
            world.replace_client(name, world.versions[name])

    return Fault(" ".join(deployed), start)


@contextlib.contextmanager
def stopped_services(nemesis: Nemesis) -> Iterator[None]:
    """Keep half of the services stopped during the block, in which a storage loses records, and for a while after it.

    By then, new records usually have the offsets that the services have committed.
    """
    deployment = deploy_services(nemesis)
    try:
        yield
        time.sleep(max(nemesis.held_s))
    finally:
        assert deployment.end
        deployment.end()


def kill_service(nemesis: Nemesis) -> Fault:
    """kill -9 of one process. Its successor has another name, because the names of calls begin with it."""
    world = nemesis.world
    running = list_running(world)
    if not running:
        raise Skipped("no service runs")
    name = nemesis.random.choice(running)
    world.clients[name].kill()
    world.clients[name].wait()
    nemesis.history.add("killed", "info", process=name)
    return Fault(name, partial(world.replace_client, name, world.versions[name]))


PROCESS_FAULTS: dict[str, Begin] = {"deploy-services": deploy_services, "kill-service": kill_service}
