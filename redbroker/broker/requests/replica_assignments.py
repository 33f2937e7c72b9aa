"""Checks the replicas that a client assigns to partitions by hand, as Kafka does."""

from collections.abc import Sequence

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.metadata.workers import Workers


def check_assignments(assignments: Sequence[Sequence[int]], workers: Workers) -> None:
    """Raise INVALID_REPLICA_ASSIGNMENT if Kafka would reject this manual assignment of replicas.

    A valid assignment has no effect, because every worker serves every partition.
    """
    live_node_ids = {worker.node_id for worker in workers.live()}
    for replica_ids in assignments:
        check_replicas(replica_ids, live_node_ids)
        if len(replica_ids) != len(assignments[0]):
            raise build_assignment_error("The partitions of the manual assignment have different numbers of replicas.")


def check_replicas(replica_ids: Sequence[int], valid_node_ids: set[int]) -> None:
    """Raise INVALID_REPLICA_ASSIGNMENT if a partition's list of replicas is empty, or has a repeated or unknown id."""
    if not replica_ids:
        raise build_assignment_error("The manual partition assignment includes an empty replica list.")
    if len(set(replica_ids)) < len(replica_ids):
        raise build_assignment_error("The manual partition assignment names a broker more than once.")
    if unknown_ids := set(replica_ids) - valid_node_ids:
        raise build_assignment_error(
            f"The manual partition assignment includes broker {min(unknown_ids)}, but no such broker is registered."
        )


def build_assignment_error(message: str) -> KafkaError:
    return KafkaError(ErrorCode.INVALID_REPLICA_ASSIGNMENT, message)
