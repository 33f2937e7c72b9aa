"""Metrics of the voters, and of the copies of each shard. Every worker exports what it sees, so use `max by`.

With `metrics_kafka_names`, some have Kafka's names, too, as the Prometheus JMX exporter writes them.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from redbroker.metrics import Text, labelled

if TYPE_CHECKING:
    from redbroker.machines.quorum.report import QuorumReport

NOTHING_LEADS = -1
"""The value of Kafka's metric `current-leader` then."""


def write_quorum(text: Text, report: QuorumReport, *, kafka_names: bool) -> None:
    """Append the state of the voters and shards."""
    state = report.state
    leader = NOTHING_LEADS if report.leader is None else report.leader
    text.gauge(
        "redbroker_quorum_voter_up",
        "1 if the voter responded to this worker and belongs to the cluster.",
        [(labelled(voter=voter, address=at), int(voter in report.voters)) for voter, at in state.voters.items()],
    )
    text.gauge(
        "redbroker_quorum_voter_heartbeat_seconds",
        "Time since the last heartbeat of the leader.",
        [(labelled(voter=voter), each.silent_ms / 1000) for voter, each in report.voters.items()],
    )
    text.gauge("redbroker_quorum_leader", "Id of the voter that leads. -1: none does.", leader)
    text.gauge("redbroker_quorum_term", "Term of the voters.", report.term)
    text.gauge("redbroker_quorum_copies_min", "With fewer copies in sync, writes with acks=all stop.", state.copies_min)
    shards = [(labelled(shard=index), shard) for index, shard in enumerate(state.shards)]
    text.gauge(
        "redbroker_quorum_copy_in_sync",
        "1 if the copy has all acknowledged records.",
        [
            (labelled(shard=index, copy=copy), int(copy in shard.in_sync))
            for index, shard in enumerate(state.shards)
            for copy in shard.copies
        ],
    )
    text.gauge("redbroker_quorum_epoch", "Epoch of the shard.", [(labels, shard.epoch) for labels, shard in shards])
    text.counter(
        "redbroker_quorum_elections_total",
        "Elections of a master since the cluster was created.",
        [(labels, shard.epoch - 1) for labels, shard in shards],
    )
    if kafka_names:
        raft = "kafka_server_raft_metrics"
        text.gauge(f"{raft}_current_leader", "Id of the voter that leads. -1: none does.", leader)
        text.gauge(f"{raft}_current_epoch", "Term of the voters.", report.term)


def write_kafka_health(text: Text, led: Iterable[tuple[int, int, int]], *, is_controller: bool) -> None:
    """Append Kafka's health metrics of the partitions that this worker leads.

    `led`: of each partition, the copies in sync, the copies that there should be, and those that acks=all requires.
    Without a master, no copy is in sync.
    """
    counted = list(led)
    manager = "kafka_server_replicamanager"
    controller = "kafka_controller_kafkacontroller"
    values = {
        f"{manager}_underreplicatedpartitions": (
            "Partitions with a missing copy.",
            sum(in_sync < copies for in_sync, copies, _ in counted),
        ),
        f"{manager}_underminisrpartitioncount": (
            "Partitions that reject acks=all: too few copies are in sync.",
            sum(in_sync < required for in_sync, _, required in counted),
        ),
        f"{controller}_offlinepartitionscount": (
            "Partitions without a Redis master.",
            sum(not in_sync for in_sync, _, _ in counted),
        ),
        f"{controller}_activecontrollercount": ("1 if this worker is the controller.", int(is_controller)),
    }
    for name, (help_, value) in values.items():
        text.gauge(name, help_, value)
