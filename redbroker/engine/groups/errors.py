"""Errors of group requests.

Groups are in Redis, so a coordinator can only fail if Redis does. Clients retry group requests after NOT_COORDINATOR
and COORDINATOR_NOT_AVAILABLE. After other retriable errors, some clients give up: aiokafka and kafka-python raise
every error that they do not expect from JoinGroup, SyncGroup and Heartbeat. Kafka maps the errors of its own log in
the same way.
"""

from redbroker.base.errors import ErrorCode, KafkaError

STORAGE_ERRORS = frozenset(
    {
        ErrorCode.NOT_LEADER_OR_FOLLOWER,
        ErrorCode.REQUEST_TIMED_OUT,
        ErrorCode.KAFKA_STORAGE_ERROR,
        ErrorCode.NOT_ENOUGH_REPLICAS,
    }
)
"""Errors if Redis is unreachable or slow, or rejects writes because it has too few replicas."""


def to_coordinator_error_code(error: KafkaError) -> ErrorCode:
    """Return the error's code, or COORDINATOR_NOT_AVAILABLE for a storage error: clients retry that one."""
    return ErrorCode.COORDINATOR_NOT_AVAILABLE if error.code in STORAGE_ERRORS else error.code
