"""What a web request or a script pays for one send, beside Celery and Dramatiq. `senders` has the programs."""

import contextlib
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

from bench.contenders import EARLIER, SDK_CONTENDERS, Contender, valkey_over_tcp
from bench.distance import delay_s, far_valkey
from bench.libraries import Celery, QueueLibrary, python
from bench.runs import (
    CLIENT_SECONDS_MAX,
    ClientError,
    Sample,
    Samples,
    Sizes,
    Turns,
    Workload,
    run_client,
    run_in_turns,
)
from bench.servers import build_environment

TURNS = 20
SCRIPT_TURNS = 7
SENDS = 200
FAR_SENDS = 30
"""With these sends, a turn takes about 50 ms."""
KINDS = ("plain", "result")


class Turn(NamedTuple):
    """The reply of a sender to one turn."""

    rate: float
    p50_ms: float
    peak_megabytes: float


def build_command(contender: Contender, address: str, program: str = "redbroker") -> list[str]:
    """Return the command for a program of `senders`. Another library has only the program with its name."""
    if isinstance(contender, Celery | QueueLibrary):
        return [str(python(contender.packages)), "-m", f"bench.senders.with_{contender.name}", address]
    return [sys.executable, "-m", f"bench.senders.with_{program}", address]


@contextlib.contextmanager
def run_sender(command: list[str], environment: Mapping[str, str]) -> Iterator[Callable[[str, int], Turn]]:
    """Run a sender. Yields a function that lets it send some jobs of a kind, or raises ClientError."""
    with run_in_turns(command, environment) as ask:
        yield lambda kind, count: Turn(*map(float, ask(f"{kind} {count}").split()))


def send_in_turns(contender: Contender, url: str, prefix: str, count: int) -> Turns:
    """Send `count` jobs of each kind in each turn. Celery and Dramatiq have no `await`, so they block in both rows."""
    with contextlib.ExitStack() as stack:
        send_blocking = stack.enter_context(run_sender(build_command(contender, url), contender.environment))
        send_awaited = None
        if contender.name in SDK_CONTENDERS:
            command = build_command(contender, url, "await")
            send_awaited = stack.enter_context(run_sender(command, contender.environment))
        while True:
            samples = {}
            for kind in KINDS:
                blocking = send_blocking(kind, count)
                awaited = send_awaited(kind, count) if send_awaited else blocking
                samples[f"{prefix}_blocking_{kind}"] = Sample(blocking.rate)
                samples[f"{prefix}_await_{kind}"] = Sample(awaited.rate)
            yield samples


def one_send_near(contender: Contender, sizes: Sizes) -> Turns:
    """Send one job after another to a Valkey on this machine."""
    with valkey_over_tcp(contender) as storage:
        yield from send_in_turns(contender, storage.storage_url, "one_send_near", SENDS)


def one_send_far(contender: Contender, sizes: Sizes) -> Turns:
    """Send one job after another to a Valkey that is 1 ms away."""
    with far_valkey(delay_s()) as storage:
        yield from send_in_turns(contender, storage.storage_url, "one_send_far", FAR_SENDS)


def one_send_script(contender: Contender, sizes: Sizes) -> Turns:
    """Run a script that sends one job, until its process has ended. The warm-up turn compiles the bytecode."""
    with valkey_over_tcp(contender) as storage:
        command = build_command(contender, storage.storage_url)
        variables = build_environment(contender.environment)
        while True:
            began_s = time.perf_counter()
            script = subprocess.run(
                command, input="plain 1\n", capture_output=True, text=True, env=variables, timeout=CLIENT_SECONDS_MAX
            )
            elapsed_ms = (time.perf_counter() - began_s) * 1e3
            if script.returncode:
                raise ClientError(f"the script failed: {script.stderr.strip()[-1500:]}")
            turn = Turn(*map(float, script.stdout.split()))
            yield {"one_send_script_time": Sample(elapsed_ms), "one_send_script_memory": Sample(turn.peak_megabytes)}


def one_send_append(contender: Contender, sizes: Sizes) -> Samples:
    """Measure the time in Redis for one append. The client itself takes turns with a bare script."""
    with valkey_over_tcp(contender) as storage:
        figures, _ = run_client("floors.append_script", storage, storage=storage.storage_url, turns=2 * TURNS)
    return {"one_send_append_time": Sample(figures["real_us"]), "one_send_append_ratio": Sample(figures["ratio"])}


def one_send_port(contender: Contender, sizes: Sizes) -> Turns:
    """Produce one record after another through the Kafka port, to compare two commits.

    Apache Kafka has the same load in `latency`. It cannot take short turns, because it goes on compiling after each.
    """
    with (
        contender.run() as running,
        run_sender(build_command(contender, running.bootstrap, "librdkafka"), environment={}) as send,
    ):
        while True:
            yield {"one_send_port_p50": Sample(send("plain", SENDS).p50_ms)}


def list_rates(prefix: str) -> list[str]:
    """Return the measures that `send_in_turns` yields."""
    return [f"{prefix}_{way}_{kind}" for kind in KINDS for way in ("blocking", "await")]


SENDERS = (*SDK_CONTENDERS, "dramatiq", "celery")
ALL = (
    Workload(one_send_near, list_rates("one_send_near"), SENDERS, turns=TURNS),
    Workload(one_send_far, list_rates("one_send_far"), SENDERS, turns=TURNS // 2),
    Workload(one_send_script, ("one_send_script_time", "one_send_script_memory"), SENDERS, turns=SCRIPT_TURNS),
    Workload(one_send_append, ("one_send_append_time", "one_send_append_ratio"), SDK_CONTENDERS),
    Workload(one_send_port, ("one_send_port_p50",), ("dev", EARLIER), turns=2 * TURNS),
)
