"""Runs a trial on the network and the virtual time of `tests/simulation`. There, an app catches up in each pause."""

import importlib
import multiprocessing
import traceback
from multiprocessing.connection import Connection
from random import Random

from redbroker import RedBroker
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.positions import Position
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.features.streams.admin.reset import reset_application
from tests.features.streams.pauses.feeds import Feed
from tests.features.streams.pauses.programs import Program
from tests.features.streams.pauses.running import APPLICATION, Outcome, Trial
from tests.features.streams.results.simulated_processes import PRELOADED, URL
from tests.simulation.network import Network
from tests.simulation.processes import Machine, Process
from tests.simulation.redis import MASTER, Redis
from tests.simulation.repeatable import make_repeatable


def run_simulated(program: Program, feed: Feed, seed: int) -> Outcome:
    """Run a trial in a child process, because a simulation leaves its patches behind."""
    for module in PRELOADED:
        importlib.import_module(module)
    forking = multiprocessing.get_context("fork")
    receiver, sender = forking.Pipe(duplex=False)
    child = forking.Process(target=simulate, args=(program, feed, seed, sender))
    child.start()
    sender.close()
    try:
        return receiver.recv()
    finally:
        receiver.close()
        child.kill()
        child.join()


def simulate(program: Program, feed: Feed, seed: int, sender: Connection) -> None:
    make_repeatable(seed)
    machine = Machine()
    network = Network(machine, Random(seed), {MASTER: Redis(has_replica=False)})
    main = Process(machine, "main")
    main.connect = network.connect
    try:
        outcome = machine.run(main.create_task(Trial(program, feed, seed, URL).run(reset)))
    except Exception:
        outcome = Outcome({"error": traceback.format_exc(limit=-4)}, late_count=0, writes=[])
    sender.send(outcome)


async def reset(client: RedBroker) -> None:
    await reset_application(OverRedis(client.connection.engine, ADMIN_EXTENSIONS), APPLICATION, Position("start"))
