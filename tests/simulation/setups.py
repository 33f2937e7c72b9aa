"""The Redis servers of a run, and which of them has what.

| set-up | servers | what goes back |
|---|---|---|
| replica | a master and its replica | only writes that were not acknowledged |
| single | one Redis without a replica | everything |
| cluster | three masters without replicas | the master of the service's log, or that of its group |

In a cluster, the seed decides where the retries, the outputs and the queue of the service are.
"""

import hashlib
import itertools
from random import Random
from typing import Any, Literal

from redbroker.base.retry_topics import choose_retry_topic
from redbroker.engine.slots import SLOTS, key_slot
from tests.simulation.redis import MASTER, PORT, Redis
from tests.system.faults.drawn_options import draw_service

Setup = Literal["replica", "single", "cluster"]
LOG_MASTER = "log-master"
GROUP_MASTER = "group-master"
PARTITIONS_MAX = 3
"""No topic of a service has more partitions."""
ATTEMPTS_MAX = 5
"""No handler with retry topics has more attempts."""


class Layout:
    """The masters of a run, by their host.

    topics, groups  in a cluster, the host of each topic and group of the service. `MASTER` has all other keys
    """

    def __init__(self, setup: Setup, service: str, dice: Random) -> None:
        self.setup = setup
        self.masters = {MASTER: Redis(has_replica=setup == "replica")}
        self.topics: dict[str, str] = {}
        self.groups: dict[str, str] = {}
        self._hosts_of_slots = [MASTER] * SLOTS
        if setup != "cluster":
            return
        self.masters[LOG_MASTER] = Redis(has_replica=False)
        self.masters[GROUP_MASTER] = Redis(has_replica=False)
        self._place(service, dice)
        self._assign_slots()
        replies = build_cluster_replies(self._hosts_of_slots)
        for master in self.masters.values():
            master.cluster = replies

    def _place(self, service: str, dice: Random) -> None:
        """Choose the hosts of the topics and groups."""
        options = draw_service(service)
        hosts = list(self.masters)
        host_of_outputs = dice.choice([MASTER, GROUP_MASTER])
        host_of_queue = dice.choice([LOG_MASTER, host_of_outputs])
        host_of_retries = dice.choice(hosts)
        for topic, role in options.topics.items():
            self.topics[topic] = host_of_queue if role in ("jobs", "job-letters") else host_of_outputs
        for attempt in range(1, ATTEMPTS_MAX):
            self.topics[choose_retry_topic(service, service, attempt)] = host_of_retries
        self.topics[service] = LOG_MASTER
        self.groups = {service: GROUP_MASTER, options.queue: GROUP_MASTER}

    def _assign_slots(self) -> None:
        """Give each slot of a topic or group to its host. If two share a slot, the later one decides."""
        for topic, host in self.topics.items():
            for slot in list_topic_slots(topic):
                self._hosts_of_slots[slot] = host
        for group, host in self.groups.items():
            self._hosts_of_slots[find_group_slot(group)] = host
        self._hosts_of_slots[key_slot(b"meta")] = MASTER

    def describe_contents(self, host: str) -> dict[str, list[str] | None]:
        """Return the topics and groups of a master, as the line `went-back` of the history names them."""
        if self.setup != "cluster":
            return {"topics": None, "groups": None}
        slots = {slot for slot, owner in enumerate(self._hosts_of_slots) if owner == host}
        return {
            "topics": [topic for topic in self.topics if slots.intersection(list_topic_slots(topic))],
            "groups": [group for group in self.groups if find_group_slot(group) in slots],
        }


def list_topic_slots(topic: str) -> list[int]:
    """Return the slots of the partitions that a topic can have."""
    return [key_slot(f"{topic}:{partition}".encode()) for partition in range(PARTITIONS_MAX)]


def find_group_slot(group: str) -> int:
    """Return the slot of a group's keys."""
    return key_slot(f"g:{group}".encode())


def build_cluster_replies(hosts_of_slots: list[str]) -> dict[bytes, Any]:
    """Return the replies to CLUSTER SLOTS, SHARDS and INFO. They never change, because no slot moves."""
    slots = []
    ranges: dict[str, list[int]] = {}
    first = 0
    for host, run in itertools.groupby(hosts_of_slots):
        last = first + len(list(run)) - 1
        slots.append([first, last, [host, PORT, make_node_id(host)]])
        ranges.setdefault(host, []).extend((first, last))
        first = last + 1
    shards = []
    for host, bounds in ranges.items():
        node = ["id", make_node_id(host), "port", PORT, "endpoint", host, "role", "master", "health", "online"]
        shards.append(["slots", bounds, "nodes", [node]])
    return {b"SLOTS": slots, b"SHARDS": shards, b"INFO": b"cluster_state:ok\r\ncluster_current_epoch:3\r\n"}


def make_node_id(host: str) -> str:
    """Return the id of a node in a cluster."""
    return hashlib.sha1(host.encode()).hexdigest()
