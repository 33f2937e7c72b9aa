"""The service of docs/guides/production.md, with its inbox and outbox. `shop` has the programs."""

import contextlib
import json
import time
import urllib.request
from collections.abc import Iterator, Mapping
from typing import NamedTuple

import psycopg
import sqlalchemy

from bench.contenders import REDBROKER, SDK_CONTENDERS, Contender, Running, valkey
from bench.distance import delay_s, proxy
from bench.measures import SHOP, SHOP_BATCHES, SHOP_LIBRARIES
from bench.runs import Sample, Samples, Sizes, Workload, run_client
from bench.servers import Server, ask, ask_ping, cpu_seconds
from bench.shop.models import Base
from tests.support.postgres import Postgres
from tests.support.servers import free_port
from tests.system.faults.versions import ROOT

SETTLE_S = 3.0
IDLE_S = 10.0
SSL_REQUEST = bytes.fromhex("0000000804d2162f")
"""PostgreSQL replies to this without a login."""


class Servers(NamedTuple):
    """An empty Valkey, and a database with the tables. `environment` is for the processes of the shop."""

    environment: Mapping[str, str]
    direct_url: str


@contextlib.contextmanager
def run_servers(contender: Contender, *options: str, is_far: bool = False, fsync: bool = False) -> Iterator[Servers]:
    """Run Valkey, and PostgreSQL with these options. If it `is_far`, a round trip to PostgreSQL takes 1 ms."""
    with contextlib.ExitStack() as stack:
        storage_port = free_port()
        persistence = ("--appendonly", "yes", "--appendfsync", "always") if fsync else ()
        storage = stack.enter_context(contextlib.closing(valkey(storage_port, *persistence)))
        storage.wait_until(storage_port, ask_ping)
        postgres = stack.enter_context(Postgres(f"--fsync={fsync}", *options))
        url = sqlalchemy.make_url(postgres.new_database())
        Base.metadata.create_all(sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool))
        port = postgres.port
        if is_far:
            port = free_port()
            stack.enter_context(proxy(port, postgres.port, delay_s(), lambda port: bool(ask(port, SSL_REQUEST))))
        environment = {
            "PYTHONPATH": str(ROOT),
            "DATABASE_URL": str(url.set(port=port)),
            "REDBROKER_STORAGE_URL": f"redis://127.0.0.1:{storage_port}",
            **contender.environment,
        }
        yield Servers(environment, direct_url=str(url.set(drivername="postgresql")))


@contextlib.contextmanager
def run_service(module: str, environment: Mapping[str, str]) -> Iterator[Server]:
    """Run one process of `redbroker run`. The block begins when it has partitions."""
    port = free_port()
    command = [*REDBROKER, "run", f"bench.shop.{module}:app", "--http", f"127.0.0.1:{port}"]
    with contextlib.closing(Server(command, environment)) as service:
        service.wait_until(port, has_partitions)
        yield service


def has_partitions(port: int) -> bool:
    """Return whether the service with this HTTP port has been assigned partitions."""
    time.sleep(0.1)
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/healthz", timeout=5) as response:
            return any(handler["partitions"] for handler in json.load(response)["subscriptions"])
    except OSError:
        return False


def make_samples(case: str, library: str, figures: Mapping[str, float]) -> Samples:
    """Name the figures of a client as `SHOP` does."""
    return {f"shop_{case}_{name}_{library}": Sample(value) for name, value in figures.items()}


def measure_backlog(contender: Contender, case: str, *, processes: int = 1, **setup: bool) -> Samples:
    """Bill a backlog with each library. `setup` is for `run_servers`."""
    samples: Samples = {}
    for library in SHOP_LIBRARIES:
        with run_servers(contender, **setup) as servers, contextlib.ExitStack() as services:
            for _ in range(processes):
                services.enter_context(run_service(f"with_{library}", servers.environment))
            running = Running(environment=servers.environment)
            figures, _ = run_client("services.shop_backlog", running, library=library, direct_url=servers.direct_url)
        samples |= make_samples(case, library, figures)
    return samples


def shop_near(contender: Contender, sizes: Sizes) -> Samples:
    """Bill with nothing to wait for, so that only CPU time counts."""
    return measure_backlog(contender, "near")


def shop_far(contender: Contender, sizes: Sizes) -> Samples:
    """Bill with 1 ms to PostgreSQL."""
    return measure_backlog(contender, "far", is_far=True)


def shop_two(contender: Contender, sizes: Sizes) -> Samples:
    """Bill in two processes."""
    return measure_backlog(contender, "two", processes=2)


def shop_fsync(contender: Contender, sizes: Sizes) -> Samples:
    """Bill with servers that have each write on disk before they reply."""
    return measure_backlog(contender, "fsync", fsync=True)


def shop_batches(contender: Contender, sizes: Sizes) -> Samples:
    """Bill in batches, with a PostgreSQL that has its defaults."""
    with run_servers(contender, "--fsync=on") as servers, run_service("with_batches", servers.environment):
        running = Running(environment=servers.environment)
        figures, _ = run_client("services.shop_batches", running, direct_url=servers.direct_url)
    return {f"shop_batches_{name}": Sample(value) for name, value in figures.items()}


def shop_request(contender: Contender, sizes: Sizes) -> Samples:
    """Place orders, while the relay of another process sends their events."""
    samples: Samples = {}
    for library in SHOP_LIBRARIES:
        with run_servers(contender) as servers, run_service(f"with_{library}", servers.environment):
            figures, _ = run_client("services.shop_requests", Running(environment=servers.environment), library=library)
        samples |= make_samples("request", library, figures)
    return samples


def shop_idle(contender: Contender, sizes: Sizes) -> Samples:
    """Watch a service that gets no orders, beside one without an outbox."""
    samples: Samples = {}
    for library in SHOP_LIBRARIES:
        with (
            run_servers(contender, "--shared_preload_libraries=pg_stat_statements") as servers,
            run_service(f"with_{library}", servers.environment) as service,
            run_service("without_outbox", {**servers.environment, "REDBROKER_KEY_PREFIX": "other"}) as other_service,
        ):
            figures = watch_idle(servers.direct_url, pids={"cpu": service.pid, "cpu_floor": other_service.pid})
        samples |= make_samples("idle", library, figures)
    return samples


def watch_idle(url: str, pids: Mapping[str, int]) -> dict[str, float]:
    """Return the statements per second, and the CPU time of each process in percent of a core."""
    with psycopg.connect(url, autocommit=True) as db:
        db.execute("CREATE EXTENSION pg_stat_statements")
        time.sleep(SETTLE_S)
        db.execute("SELECT pg_stat_statements_reset()")
        began_s = {name: cpu_seconds(pid) for name, pid in pids.items()}
        time.sleep(IDLE_S)
        figures = {name: 100 * (cpu_seconds(pid) - began_s[name]) / IDLE_S for name, pid in pids.items()}
        [(statement_count,)] = db.execute("SELECT sum(calls) FROM pg_stat_statements")
    return {**figures, "statements": float(statement_count) / IDLE_S}


NAMES = [what.name for what in (*SHOP, *SHOP_BATCHES)]
ALL = tuple(
    Workload(run, [name for name in NAMES if name.startswith(run.__name__)], SDK_CONTENDERS, once=True)
    for run in (shop_near, shop_far, shop_two, shop_fsync, shop_batches, shop_idle, shop_request)
)
