"""Errors of group requests.

Groups are in Redis, so a coordinator can only fail if Redis does. Clients retry group requests after NOT_COORDINATOR
and COORDINATOR_NOT_AVAILABLE. After other retriable errors, some clients give up: aiokafka and kafka-python raise
every error that they do not expect from JoinGroup, SyncGroup and Heartbeat. Kafka maps the errors of its own log in
the same way.
"""

from __future__ import annotations

from redbroker.base.errors import ErrorCode, KafkaError

GROUP_ID_BYTES_MAX = 32_767
"""The longest string in Kafka's protocol. Flexible versions could contain a longer one."""

STORAGE_ERRORS = frozenset(
    {
        ErrorCode.NOT_LEADER_OR_FOLLOWER,
        ErrorCode.REQUEST_TIMED_OUT,
        ErrorCode.KAFKA_STORAGE_ERROR,
        ErrorCode.NOT_ENOUGH_REPLICAS,
    }
)
"""Errors if Redis is unreachable or slow, or rejects writes because it has too few replicas."""


def check_group_id(group_id: str) -> None:
    """Raise INVALID_GROUP_ID if no group can have this id."""
    if not group_id or "\0" in group_id or len(group_id.encode()) > GROUP_ID_BYTES_MAX:
        raise KafkaError(ErrorCode.INVALID_GROUP_ID, "A group id is 1 to 32,767 bytes of UTF-8 without NUL.")


def to_coordinator_error_code(error: KafkaError) -> ErrorCode:
    """Return the error's code, or COORDINATOR_NOT_AVAILABLE for a storage error: clients retry that one."""
    return ErrorCode.COORDINATOR_NOT_AVAILABLE if error.code in STORAGE_ERRORS else error.code
