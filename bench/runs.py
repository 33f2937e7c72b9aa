"""Runs a load generator in its own process, and returns its results with the CPU time of all processes."""

import contextlib
import json
import select
import subprocess
import sys
import tempfile
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from bench.contenders import Contender, Running
from bench.servers import build_environment

CLIENT_SECONDS_MAX = 180.0


class ClientError(RuntimeError):
    """A load generator has failed. The message contains the end of its output."""


@dataclass
class Sample:
    """A measured value. `cpu_us` is the CPU time per record in microseconds, by role (client, broker, storage).

    If the contenders took turns, `value` is the median of `turns`.
    """

    value: float
    cpu_us: dict[str, float] = field(default_factory=dict)
    turns: Sequence[float] = ()


@dataclass(frozen=True)
class Sizes:
    """The sizes of the load: full or quick."""

    records_1k: int
    records_100: int
    serial_records: int
    paced_records: int
    window_seconds: float
    orders: int
    warm_up_seconds: float


FULL = Sizes(400_000, 1_000_000, 3_000, 600, 2.0, 200_000, 20.0)
QUICK = Sizes(150_000, 500_000, 1_000, 200, 1.0, 100_000, 5.0)

Samples = dict[str, Sample]
Turns = Generator[Samples]


def run_client(
    name: str, running: Running, *, interpreter: str = sys.executable, **arguments: Any
) -> tuple[dict[str, Any], dict[str, float]]:
    """Run a load generator in its own process. Returns its output, and the CPU time per record by role."""
    before = running.cpu()
    command = [interpreter, "-m", f"bench.clients.{name}", json.dumps(arguments)]
    variables = build_environment(running.environment)
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=CLIENT_SECONDS_MAX, env=variables)
    except subprocess.TimeoutExpired:
        raise ClientError(f"{name} took longer than {CLIENT_SECONDS_MAX:g} s") from None
    if done.returncode:
        raise ClientError(f"{name}: {done.stderr.strip()[-1500:]}")
    answer: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    if "served" not in answer:
        return answer, {}
    after = running.cpu()
    servers = {role: (after[role] - before[role]) / answer["served"] * 1e6 for role in after}
    return answer, {"client": answer["cpu_us"], **servers}


@contextlib.contextmanager
def run_in_turns(command: list[str], environment: Mapping[str, str]) -> Iterator[Callable[[str], str]]:
    """Run a client that replies to each line with a line. Yields a function that asks it, or raises ClientError."""
    pipe = subprocess.PIPE
    variables = build_environment(environment)
    with (
        tempfile.TemporaryFile("w+") as errors,
        subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=errors, text=True, env=variables) as process,
    ):

        def ask(line: str) -> str:
            assert process.stdout is not None
            print(line, file=process.stdin, flush=True)
            readable, _, _ = select.select([process.stdout], [], [], CLIENT_SECONDS_MAX)
            reply = process.stdout.readline() if readable else ""
            if not reply:
                errors.seek(0)
                raise ClientError(f"the client did not reply: {errors.read().strip()[-1500:]}")
            return reply

        try:
            yield ask
        finally:
            process.kill()


@dataclass(frozen=True)
class Workload:
    """A function, its measures, and its contenders.

    warm: contenders that need it warm up before, with the workload or with this function
    once: only one round, and none with --quick, because the function itself compares or takes long
    turns: the function is a generator that yields after each short turn; a round has so many, after one as a warm-up
    """

    run: Callable[[Contender, Sizes], Samples | Turns]
    measures: Sequence[str]
    contenders: Sequence[str] = ("valkey",)
    warm: bool | Callable[[Contender, Sizes], None] = True
    once: bool = False
    turns: int = 0

    @property
    def name(self) -> str:
        return self.run.__name__
