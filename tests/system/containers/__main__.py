"""`make containers`: build the image, run the compose file, break and upgrade it under load, compare every record.

    1  build the images and start docker-compose.yml: three workers and a Valkey cluster of six nodes
    2  one producer in a container and one on this machine send continuously
    3  a worker is killed; the workers are replaced one at a time, then all at once
    4  the workers are switched to deploy/localhost.yml, and a consumer on this machine reads everything

Exit code 1: a record is missing, duplicated or out of order, a producer got an error, or a pause was too long.
It needs root on Debian or Ubuntu, and micromamba; `docker.sh` in this folder starts the Docker Engine.
"""

import contextlib
import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from importlib.metadata import version
from pathlib import Path

ROOT = Path(__file__).parents[3]
DOCKER = Path(__file__).with_name("docker.sh")
FILES = ("-f", "docker-compose.yml", "-f", "tests/system/containers/without-grafana.yml")
LOCALHOST = (*FILES, "-f", "deploy/localhost.yml")
WORKERS = ("worker-1", "worker-2", "worker-3")
INSIDE = "worker-1:9092,worker-2:9093,worker-3:9094"
CLIENT = "tests.system.containers.client"
CLIENT_IMAGE = f"""
FROM python:3.14-slim
RUN pip install --no-cache-dir confluent-kafka=={version("confluent-kafka")}
WORKDIR /src
ENTRYPOINT ["python", "-m", "tests.system.containers.client"]
"""
TOPIC = "containers"
PAUSE_S_MAX = 45.0
"""Maximum pause while all workers are replaced at once; other steps take a few seconds."""


def in_engine(*words: str, text: str = "") -> str:
    """Run a command on the Docker host. Returns its output; raises CalledProcessError with the output if it fails."""
    done = subprocess.run([DOCKER, "run", *words], input=text, capture_output=True, text=True)
    if done.returncode:
        print(done.stdout[-3_000:], done.stderr[-3_000:], file=sys.stderr)
        done.check_returncode()
    return done.stdout


def compose(*words: str, files: tuple[str, ...] = FILES) -> None:
    """`docker compose` with the project's files."""
    in_engine("docker", "compose", *files, *words)


@contextlib.contextmanager
def step(name: str) -> Iterator[None]:
    """Print a step and how long it took."""
    print(f"{name} … ", end="", flush=True)
    began = time.monotonic()
    yield
    print(f"{time.monotonic() - began:.0f} s", flush=True)


class Writer:
    """A producer that runs until its standard input is closed."""

    def __init__(self, key: str, command: list[str | Path]) -> None:
        self.key = key
        words = [*command, "write", INSIDE, TOPIC, key]
        self._process = subprocess.Popen(words, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def close(self) -> tuple[int, list[str]]:
        """The number of records it sent, and its problems."""
        printed, _ = self._process.communicate(timeout=100)
        result = json.loads(printed)
        print(f"  {self.key}: {result['sent']:,} records, longest pause {result['pause_s']:.1f} s")
        wrong = [f"{self.key}: {error}" for error in result["errors"][:5]]
        if result["pause_s"] > PAUSE_S_MAX:
            wrong.append(f"{self.key}: a pause of {result['pause_s']:.0f} s")
        return result["sent"], wrong


def kill(worker: str) -> None:
    """Kill a worker as a crash would; the restart policy starts it again."""
    container = f"redbroker-{worker}-1"
    in_engine("sh", "-c", f"kill -9 $(docker inspect --format {{{{.State.Pid}}}} {container})")


def replace(*workers: str, files: tuple[str, ...] = FILES) -> None:
    """Replace a worker as `docker compose up` does if its image or configuration has changed."""
    compose("up", "--detach", "--wait", "--no-deps", "--force-recreate", *workers, files=files)


def events() -> Iterator[tuple[str, Callable[[], None]]]:
    """The steps that run while the producers send."""
    yield "killing worker-2", lambda: kill("worker-2")
    for worker in WORKERS:
        yield f"replacing {worker}", lambda worker=worker: replace(worker)  # type: ignore[misc]
    yield "replacing all workers at once", lambda: replace(*WORKERS)


def remove_images() -> None:
    """Remove the images of an earlier run, so that each run is a first start."""
    images = in_engine("docker", "images", "--format", "{{.Repository}}", "redbroker*").split()
    if images:
        in_engine("docker", "rmi", "--force", *images)


def play() -> list[str]:
    """The whole run. Returns the problems."""
    with step("building the images, starting the compose file"):
        compose("up", "--build", "--detach", "--wait")
    with step("building a client's image"):
        in_engine("docker", "build", "--tag", "redbroker-client", "--file", "-", ".", text=CLIENT_IMAGE)
    outside: list[str | Path] = [DOCKER, "outside", sys.executable, "-m", CLIENT]
    inside: list[str | Path] = [
        DOCKER,
        "run",
        "docker",
        "run",
        "--rm",
        "--interactive",
        "--network",
        "redbroker_default",
        "--volume",
        "/src:/src:ro",
        "redbroker-client",
    ]
    subprocess.run([*outside, "create", INSIDE, TOPIC], cwd=ROOT, check=True)
    writers = [Writer("inside", inside), Writer("outside", outside)]
    time.sleep(3)
    for name, happen in events():
        with step(name):
            happen()
        time.sleep(3)
    ended = [writer.close() for writer in writers]
    wrong = [each for _, found in ended for each in found]
    with step("switching to deploy/localhost.yml"):
        replace(*WORKERS, files=LOCALHOST)
    with step("reading everything"):
        words = [*outside, "read", "localhost:9092", TOPIC, str(sum(sent for sent, _ in ended))]
        found = json.loads(subprocess.run(words, cwd=ROOT, capture_output=True, text=True, check=True).stdout)
    for writer, (sent, _) in zip(writers, ended, strict=True):
        if found.get(writer.key) != list(range(sent)):
            wrong.append(
                f"{writer.key}: {sent} records sent, {len(found.get(writer.key, []))} read, or in another order"
            )
    return wrong


def main() -> int:
    """Run it, and remove the containers with their volumes."""
    with step("starting a Docker Engine (the first time takes some minutes)"):
        subprocess.run([DOCKER, "up"], check=True)
    try:
        compose("down", "--volumes")
        remove_images()
        wrong = play()
    finally:
        subprocess.run([DOCKER, "down"], check=True)
    print("\n".join(wrong) or "every record arrived once and in order")
    return bool(wrong)


if __name__ == "__main__":
    sys.exit(main())
