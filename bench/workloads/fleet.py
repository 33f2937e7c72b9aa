"""What services cost a Redis Cluster while no record arrives (docs/internals/large-clusters.md).

Real processes are added step by step, and the cost of one is its share of what the servers then receive more.
"""

import contextlib
import http.client
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple

from bench.contenders import REDBROKER, SDK_CONTENDERS, Contender, Running, worker_on
from bench.measures import FLEET
from bench.runs import CLIENT_SECONDS_MAX, QUICK, ClientError, Sample, Samples, Sizes, Workload
from tests.support.fleet import Counts, Fleet, a_fleet
from tests.support.servers import free_port

HANDLERS = 10
PODS = 3
"""Of each service that runs."""
DEPLOYED_TOPICS = 12
SETTLE_S = 20.0
"""After so long, groups have their assignments."""
SENDER_SETTLE_S = 40.0
"""After so long, a sender is idle, and has reported that its rate is 0."""
WINDOW_S = 30.0
"""A multiple of the intervals of periodic calls."""
SHORT_WINDOW_S = 10.0
ELECTION_S = 10.0
REBALANCE_S = 10.0


class Size(NamedTuple):
    """An installation. All services have topics and offsets, but one machine can run only some of them."""

    services: int
    running_services: int
    senders: int


SMALL = Size(services=1, running_services=1, senders=2)
LARGE = Size(services=30, running_services=4, senders=12)


def fleet(contender: Contender, sizes: Sizes) -> Samples:
    """Run each part on a cluster of its own, three at once: they mostly wait. `--quick` has only the small size."""
    parts = {
        "large": partial(measure_size, contender, LARGE),
        "small": partial(measure_size, contender, SMALL),
        "maintenance": partial(measure_maintenance, contender),
        "one_group": partial(measure_deploy, contender, one_group=True),
        "many_groups": partial(measure_deploy, contender, one_group=False),
    }
    if sizes is QUICK:
        del parts["large"]
    with ThreadPoolExecutor(3) as threads:
        futures = {name: threads.submit(part) for name, part in parts.items()}
    samples = {}
    for part_name, future in futures.items():
        for name, value in future.result().items():
            samples[f"fleet_{part_name}_{name}"] = Sample(value)
    return samples


def measure_size(contender: Contender, size: Size) -> Counts:
    """Return the rows that are measured at both sizes."""
    services = [f"service{number}" for number in range(size.services)]
    with a_fleet(contender.environment) as fleet:
        fleet.install(services, topics=HANDLERS)
        rows = {
            "describe": count_commands(fleet, "group", "describe", services[0]),
            "doctor": count_commands(fleet, "doctor"),
        }
        rows |= measure_idle_processes(fleet, services[: size.running_services], size.senders)
        fleet.stop(*fleet.pods)
        return rows | measure_scrape(fleet, topic=f"{services[0]}.events0")


def count_commands(fleet: Fleet, *words: str) -> float:
    """Run `redbroker` with these words, and return its commands to Redis."""

    def run() -> None:
        command = [*REDBROKER, *words, "--storage", fleet.url]
        ended = subprocess.run(command, capture_output=True, env=fleet.environment, timeout=CLIENT_SECONDS_MAX)
        if not ended.stdout:  # the exit code of `doctor` is about its findings
            raise ClientError(f"{words[0]}: {ended.stderr.decode()}")

    return fleet.count(run)["commands"]


def measure_idle_processes(fleet: Fleet, services: list[str], senders: int) -> Counts:
    """Start one sender, which is elected, then more senders, and then pods. Return the costs of one of each."""
    fleet.start("send")
    with_elected = measure_settled(fleet, SENDER_SETTLE_S)
    fleet.start("send", senders)
    with_senders = measure_settled(fleet, SENDER_SETTLE_S)
    for service in services:
        fleet.start("handle", PODS, name=service, topics=HANDLERS)
    with_pods = measure_settled(fleet, SETTLE_S)
    rows = {}
    for name in with_elected:
        rows[f"elected_{name}"] = with_elected[name]
        rows[f"sender_{name}"] = (with_senders[name] - with_elected[name]) / senders
        rows[f"pod_{name}"] = (with_pods[name] - with_senders[name]) / (PODS * len(services))
    return rows


def measure_settled(fleet: Fleet, settle_s: float) -> Counts:
    """Wait until the processes are idle, and return the costs of all of them."""
    time.sleep(settle_s)
    rates = fleet.measure_rates(WINDOW_S)
    return {
        "commands": rates["commands"],
        "meta_commands": rates["meta_commands"],
        "connects": 60 * rates["connects"],
        "connections": fleet.count_connections(),
    }


def measure_scrape(fleet: Fleet, topic: str) -> Counts:
    """Start a worker. Return the commands of its first two scrapes, and the series of a topic with its retry topics."""
    port = free_port()
    settings = {
        "REDBROKER_HTTP_PORT": str(port),
        "REDBROKER_METRICS_TIMEOUT_MS": "60000",  # so that a scrape ends only after its last command
    }
    lines: list[str] = []

    def scrape() -> None:
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, CLIENT_SECONDS_MAX)) as connection:
            connection.request("GET", "/metrics")
            lines[:] = connection.getresponse().read().decode().splitlines()

    with worker_on(Running(storage_url=fleet.url, environment=fleet.environment), settings):
        idle_rates = fleet.measure_rates(SHORT_WINDOW_S)
        first_scrape = fleet.count(scrape, idle_rates)
        idle_rates = fleet.measure_rates(SHORT_WINDOW_S)  # meanwhile, the cached metrics expire
        next_scrape = fleet.count(scrape, idle_rates)
    all_series = sum(f'topic="{topic}' in line for line in lines)
    dlq_series = sum(f'topic="{topic}.dlq"' in line for line in lines)
    return {
        "first_scrape": first_scrape["commands"],
        "scrape": next_scrape["commands"],
        "series": all_series - dlq_series,
        "dlq_series": dlq_series,
    }


def measure_maintenance(contender: Contender) -> Counts:
    """Return the commands per second of one sender and of eight, if retention runs each second."""
    with a_fleet({**contender.environment, "REDBROKER_RETENTION_CHECK_MS": "1000"}) as fleet:
        fleet.install(["service"], topics=2)  # few, so that the speed of the machine does not limit the rounds
        fleet.start("send")
        time.sleep(ELECTION_S)
        with_one = fleet.measure_rates(WINDOW_S)
        fleet.start("send", 7)
        time.sleep(ELECTION_S)
        with_eight = fleet.measure_rates(WINDOW_S)
    return {"1": with_one["commands"], "8": with_eight["commands"]}


def measure_deploy(contender: Contender, *, one_group: bool) -> Counts:
    """Return the kilobytes that are written if a new pod starts, and then an old one stops."""
    with a_fleet(contender.environment) as fleet:
        fleet.install(["service"], topics=DEPLOYED_TOPICS, one_group=one_group)
        start_pods = partial(fleet.start, "handle", name="service", topics=DEPLOYED_TOPICS, one_group=one_group)
        old_pod, *_ = start_pods(PODS)
        time.sleep(SETTLE_S)

        def replace_pod() -> None:
            start_pods(1)
            time.sleep(REBALANCE_S)
            fleet.stop(old_pod)
            time.sleep(REBALANCE_S)

        idle_rates = fleet.measure_rates(SHORT_WINDOW_S)
        return {"deploy": fleet.count(replace_pod, idle_rates)["written_bytes"] / 1000}


ALL = (Workload(fleet, [measure.name for measure in FLEET], SDK_CONTENDERS, once=True),)
