"""Runs programs with faults in real processes, on a real Redis.

`python -m tests.features.streams.results.real_processes URL FILE` is one such process. FILE has the pickled programs.
"""

import asyncio
import logging
import pickle
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from random import Random

from tests.features.streams.results.faults import Trial, run_with_faults, serve
from tests.features.streams.results.verdict import Verdict
from tests.support.servers import Server

START_S = 60.0
LOOK_S = 0.01
BUSY_S = 0.5
"""About how long a process works on one part of the records."""


class RealProcess:
    """An `AppProcess`. It creates the file `started_path` just before its apps start."""

    def __init__(self, url: str, programs_path: Path, started_path: Path) -> None:
        self._started_path = started_path
        command = [sys.executable, "-m", __name__, url, str(programs_path), str(started_path)]
        self.popen = subprocess.Popen(command, cwd=Path(__file__).parents[3])

    async def wait_until_busy(self, random: Random) -> None:
        async with asyncio.timeout(START_S):
            while not self._started_path.exists():  # noqa: ASYNC110
                await asyncio.sleep(LOOK_S)
        await asyncio.sleep(random.uniform(0, BUSY_S))

    def kill(self) -> None:
        self.popen.kill()

    def pause(self) -> None:
        self.popen.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        self.popen.send_signal(signal.SIGCONT)

    def terminate(self) -> None:
        self.popen.terminate()


def run_on_redis(trials: Sequence[Trial], *, is_live: bool) -> list[Verdict]:
    """Run several programs in the same processes, on a new server. A process that fails makes all of them wrong."""
    processes: list[RealProcess] = []
    with Server() as server:
        programs_path = server.directory / "programs"
        programs_path.write_bytes(pickle.dumps([trial.program for trial in trials]))

        def start_process() -> RealProcess:
            processes.append(RealProcess(server.url, programs_path, server.directory / f"started-{len(processes)}"))
            return processes[-1]

        try:
            verdicts = asyncio.run(run_with_faults(trials, server.url, start_process, is_live=is_live))
        finally:
            for process in processes:
                process.kill()
            exit_codes = [process.popen.wait() for process in processes]
    for verdict in verdicts:
        verdict.wrong.extend(f"a process has ended with the exit code {code}" for code in exit_codes if code > 0)
    return verdicts


async def main(url: str, programs_path: str, started_path: str) -> None:
    should_stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, should_stop.set)
    programs = pickle.loads(Path(programs_path).read_bytes())  # noqa: ASYNC240
    Path(started_path).touch()  # noqa: ASYNC240
    await serve(programs, url, should_stop)


if __name__ == "__main__":
    logging.basicConfig(level=logging.ERROR)
    asyncio.run(main(*sys.argv[1:]))
