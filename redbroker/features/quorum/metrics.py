"""Metrics of the voters, and of the copies of each shard. Every worker exports what it sees, so use `max by`.

With `metrics_kafka_names`, some have Kafka's names, too, as the Prometheus JMX exporter writes them.
"""

from typing import TYPE_CHECKING

from redbroker.metrics import Text, format_labels

if TYPE_CHECKING:
    from redbroker.features.quorum.rules.report import QuorumReport

NO_LEADER = -1
"""The value of Kafka's metric `current-leader` if no voter leads."""


def write_quorum(text: Text, report: QuorumReport, *, kafka_names: bool) -> None:
    """Append the state of the voters, which elect the Redis masters, and of the copies of each shard."""
    state = report.state
    leader = NO_LEADER if report.leader is None else report.leader
    text.gauge(
        "redbroker_quorum_voter_up",
        "1 if the voter responded to this worker and belongs to the cluster.",
        [
            (format_labels(voter=voter, address=address), int(voter in report.voters))
            for voter, address in state.voters.items()
        ],
    )
    text.gauge(
        "redbroker_quorum_voter_heartbeat_seconds",
        "Time since the last heartbeat of the leader.",
        [(format_labels(voter=voter), voter_report.silent_ms / 1000) for voter, voter_report in report.voters.items()],
    )
    text.gauge("redbroker_quorum_leader", "Id of the voter that leads. -1: none does.", leader)
    text.gauge("redbroker_quorum_term", "Term of the voters.", report.term)
    text.gauge("redbroker_quorum_copies_min", "With fewer copies in sync, writes with acks=all stop.", state.copies_min)
    shards = [(format_labels(shard=index), shard) for index, shard in enumerate(state.shards)]
    copies_in_sync = []
    for index, shard in enumerate(state.shards):
        for copy in shard.copies:
            labels = format_labels(shard=index, copy=copy)
            copies_in_sync.append((labels, int(copy in shard.in_sync)))
    text.gauge("redbroker_quorum_copy_in_sync", "1 if the copy has all acknowledged records.", copies_in_sync)
    text.gauge("redbroker_quorum_epoch", "Epoch of the shard.", [(labels, shard.epoch) for labels, shard in shards])
    text.counter(
        "redbroker_quorum_elections_total",
        "Elections of a master since the cluster was created.",
        [(labels, shard.epoch - 1) for labels, shard in shards],  # a shard begins with epoch 1
    )
    if kafka_names:
        raft = "kafka_server_raft_metrics"
        text.gauge(f"{raft}_current_leader", "Id of the voter that leads. -1: none does.", leader)
        text.gauge(f"{raft}_current_epoch", "Term of the voters.", report.term)
