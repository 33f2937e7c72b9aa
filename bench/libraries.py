"""Other libraries, for stream processing and for jobs, and the applications that the benchmarks run.

They are installed into environments of their own at the first use, because they need other versions of packages.

Quix Streams is faster with tansu than with a RedBroker worker.
"""

import contextlib
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from bench.contenders import Contender, Running, Tansu, Worker
from bench.servers import Server, ServerError, ask
from tests.support.servers import free_port

FOLDER = Path(__file__).parent.parent / "build" / "libraries"
INSTALL_SECONDS_MAX = 600


class Quix(Tansu):
    """Quix Streams, with its broker."""

    name = "quix"
    title = "Quix Streams on tansu, exactly once"
    module = "quix_app"
    packages = ("quixstreams==3.28.1",)


class Celery(Worker):
    """Celery, with its Redis. bench.clients imports confluent-kafka."""

    name = "celery"
    title = "Celery on Valkey"
    module = "jobs_celery"
    packages = ("celery[redis]==5.7.0", "hiredis==3.5.0", "confluent-kafka>=2.17")


class QueueLibrary(Worker):
    """Another library for queues in Redis. `bench.clients` has a module for it. Each gets hiredis and uvloop."""

    def __init__(self, title: str, *packages: str) -> None:
        self.name = title.lower()
        self.title = title
        self.packages = (*packages, "redis==8.2.1", "hiredis==3.5.0", "uvloop==0.24.0", "confluent-kafka>=2.17")


class Nats(Contender):
    """FastStream, with a NATS server."""

    name = "nats"
    title = "FastStream on NATS"
    packages = (
        "nats-py==2.17.0",
        "faststream[nats]==0.7.8",
        "fast-depends==3.1.0",
        "pydantic==2.14.4",
        "uvloop==0.24.0",
        "confluent-kafka>=2.17",
    )

    @contextlib.contextmanager
    def storage(self) -> Iterator[Running]:
        binary = shutil.which("nats-server") or shutil.which("/usr/sbin/nats-server")
        if binary is None:
            raise ServerError("nats-server is not installed; fix: apt-get install nats-server")
        port = free_port()
        with contextlib.closing(Server([binary, "--addr", "127.0.0.1", "--port", str(port)])) as server:
            server.wait_until(port, lambda port: ask(port, b"").startswith(b"INFO "))
            yield Running(storage_url=f"nats://127.0.0.1:{port}", pids={"storage": server.pid})


NATS = Nats()
QUEUES = (
    QueueLibrary("Dramatiq", "dramatiq[redis]==2.2.1"),
    QueueLibrary("Taskiq", "taskiq==0.13.0", "taskiq-redis==1.2.4"),
    QueueLibrary("SAQ", "saq==0.26.4", "typing-extensions==4.16.0"),
)
FASTSTREAM = QueueLibrary("FastStream", "faststream[redis]==0.7.8", "fast-depends==3.1.0", "pydantic==2.14.4")


def application_of(contender: Contender, own: str) -> list[str]:
    """The command that runs the application. A contender that is no library runs RedBroker's `own`."""
    if isinstance(contender, Quix | Celery):
        return [str(python(contender.packages)), "-m", f"bench.clients.{contender.module}"]
    return [sys.executable, "-m", f"bench.clients.{own}"]


def python(packages: tuple[str, ...]) -> Path:
    """The interpreter of the environment with these packages. Raises ServerError if it cannot be installed."""
    folder = FOLDER / packages[0].partition("=")[0].partition("[")[0]
    names = " ".join(packages)
    complete = folder / "complete"
    found = folder / "bin" / "python"
    if not complete.exists() or complete.read_text() != names:
        for command in (
            [sys.executable, "-m", "venv", "--clear", str(folder)],
            [str(found), "-m", "pip", "install", "--quiet", "--disable-pip-version-check", *packages],
        ):
            done = subprocess.run(command, capture_output=True, text=True, timeout=INSTALL_SECONDS_MAX, check=False)
            if done.returncode:
                raise ServerError(f"{names} cannot be installed: {done.stderr.strip()[-300:]}")
        complete.write_text(names)
    return found
