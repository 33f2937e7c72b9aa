"""Runs a program with faults in the processes and the network of `tests/simulation`, on virtual time.

A fault can come at any `await`, and a seed always gives the same run.
"""

import asyncio
import importlib
import multiprocessing
from multiprocessing.connection import Connection
from random import Random

from tests.features.streams.results.breakage import Breakage
from tests.features.streams.results.faults import Trial, run_with_faults, serve
from tests.features.streams.results.program import Program
from tests.features.streams.results.verdict import Verdict, describe_error
from tests.simulation.network import Network
from tests.simulation.processes import Machine, Process
from tests.simulation.redis import MASTER, PORT, Redis
from tests.simulation.repeatable import make_repeatable

URL = f"redis://{MASTER}:{PORT}"
PRELOADED = ("redbroker.engine.redis.storage", "redbroker.features.streams.app.runner")
LATENCIES_S = (0, 0, 0.02, 0.2)
"""Some processes are much slower than others, as on a busy machine."""
WRITE_LIMITS = (10, 40, 120)
"""A fault comes within so many writes of its process."""
BUSY_WAIT_S = 3.0
CHANGE_S = 12.0
REPAIR_S = 30.0
"""After these times, other calls of a `Breakage` fail, and then none. The short wait for a partition ends before."""


class SimulatedProcess:
    """An `AppProcess` with an event loop of its own. If its app raises, the error is appended to `errors`."""

    def __init__(self, network: Network, program: Program, errors: list[str], breakage: Breakage | None) -> None:
        machine = network.server.machine
        self._network = network
        self._errors = errors
        self._loop = Process(machine, name=f"app-{len(machine.processes) + len(machine.remains)}")
        self._loop.connect = network.connect
        trouble = network.troubles[self._loop.name]
        trouble.requests_s = network.dice.choice(LATENCIES_S)
        trouble.replies_s = network.dice.choice(LATENCIES_S)
        self._should_stop = asyncio.Event()
        self._task = self._loop.create_task(self._serve(program, breakage))

    async def _serve(self, program: Program, breakage: Breakage | None) -> None:
        try:
            await serve([program], URL, self._should_stop, breakage)
        except Exception as error:
            self._errors.append(describe_error(error))

    async def wait_until_busy(self, random: Random) -> None:
        """Return after some writes of this process, so that a fault comes between two steps of its work."""
        caller = asyncio.get_running_loop()
        is_busy = asyncio.Event()
        missing_count = random.randint(1, random.choice(WRITE_LIMITS))

        def count_write() -> None:
            nonlocal missing_count
            missing_count -= 1
            if missing_count == 0:
                caller.call_soon(is_busy.set)

        self._network.troubles[self._loop.name].on_write = count_write
        caller.call_later(BUSY_WAIT_S, is_busy.set)
        await is_busy.wait()

    def kill(self) -> None:
        self._loop.kill()
        for link in list(self._network.links):
            if link.process is self._loop:
                link.abort()

    def pause(self) -> None:
        self._loop.is_paused = True

    def resume(self) -> None:
        self._loop.is_paused = False

    def terminate(self) -> None:
        self._loop.call_soon(self._should_stop.set)


def run_simulated(trial: Trial, *, is_live: bool, breakage: Breakage | None = None) -> Verdict:
    """Run a program in a child process, because a simulation leaves its killed processes and its patches behind."""
    for module in PRELOADED:
        importlib.import_module(module)
    forking = multiprocessing.get_context("fork")
    receiver, sender = forking.Pipe(duplex=False)
    child = forking.Process(target=simulate, args=(trial, is_live, breakage, sender))
    child.start()
    sender.close()
    try:
        return receiver.recv()
    finally:
        receiver.close()
        child.kill()
        child.join()


def simulate(trial: Trial, is_live: bool, breakage: Breakage | None, sender: Connection) -> None:
    """Run a program, and send its verdict."""
    program = trial.program
    make_repeatable(program.seed)
    machine = Machine()
    network = Network(machine, Random(program.seed), {MASTER: Redis(has_replica=False)})
    main = Process(machine, "main")
    main.connect = network.connect
    errors: list[str] = []
    if breakage is not None:
        main.call_later(CHANGE_S, breakage.change)
        main.call_later(REPAIR_S, breakage.repair)
    work = run_with_faults([trial], URL, lambda: SimulatedProcess(network, program, errors, breakage), is_live=is_live)
    [verdict] = machine.run(main.create_task(work))
    verdict.wrong.extend(errors)
    sender.send(verdict)
