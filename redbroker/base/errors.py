"""Kafka's error codes, and the exception that contains one.

All layers use `KafkaError`: Lua scripts return the names of the codes, Kafka responses contain the numbers, and the SDK
raises the exception. An error of a whole request is raised. An error of one partition is returned in its result.

The codes are those of the Kafka protocol guide, section "Error Codes" (4.x).
"""

import enum
import re
import sys
from collections.abc import Iterable, Mapping
from typing import Literal


class ErrorCode(enum.IntEnum):
    """Kafka's numeric error codes, by their protocol names."""

    UNKNOWN_SERVER_ERROR = -1
    NONE = 0
    OFFSET_OUT_OF_RANGE = 1
    CORRUPT_MESSAGE = 2
    UNKNOWN_TOPIC_OR_PARTITION = 3
    INVALID_FETCH_SIZE = 4
    LEADER_NOT_AVAILABLE = 5
    NOT_LEADER_OR_FOLLOWER = 6
    REQUEST_TIMED_OUT = 7
    BROKER_NOT_AVAILABLE = 8
    REPLICA_NOT_AVAILABLE = 9
    MESSAGE_TOO_LARGE = 10
    STALE_CONTROLLER_EPOCH = 11
    OFFSET_METADATA_TOO_LARGE = 12
    NETWORK_EXCEPTION = 13
    COORDINATOR_LOAD_IN_PROGRESS = 14
    COORDINATOR_NOT_AVAILABLE = 15
    NOT_COORDINATOR = 16
    INVALID_TOPIC_EXCEPTION = 17
    RECORD_LIST_TOO_LARGE = 18
    NOT_ENOUGH_REPLICAS = 19
    NOT_ENOUGH_REPLICAS_AFTER_APPEND = 20
    INVALID_REQUIRED_ACKS = 21
    ILLEGAL_GENERATION = 22
    INCONSISTENT_GROUP_PROTOCOL = 23
    INVALID_GROUP_ID = 24
    UNKNOWN_MEMBER_ID = 25
    INVALID_SESSION_TIMEOUT = 26
    REBALANCE_IN_PROGRESS = 27
    INVALID_COMMIT_OFFSET_SIZE = 28
    TOPIC_AUTHORIZATION_FAILED = 29
    GROUP_AUTHORIZATION_FAILED = 30
    CLUSTER_AUTHORIZATION_FAILED = 31
    INVALID_TIMESTAMP = 32
    UNSUPPORTED_SASL_MECHANISM = 33
    ILLEGAL_SASL_STATE = 34
    UNSUPPORTED_VERSION = 35
    TOPIC_ALREADY_EXISTS = 36
    INVALID_PARTITIONS = 37
    INVALID_REPLICATION_FACTOR = 38
    INVALID_REPLICA_ASSIGNMENT = 39
    INVALID_CONFIG = 40
    NOT_CONTROLLER = 41
    INVALID_REQUEST = 42
    UNSUPPORTED_FOR_MESSAGE_FORMAT = 43
    POLICY_VIOLATION = 44
    OUT_OF_ORDER_SEQUENCE_NUMBER = 45
    DUPLICATE_SEQUENCE_NUMBER = 46
    INVALID_PRODUCER_EPOCH = 47
    INVALID_TXN_STATE = 48
    INVALID_PRODUCER_ID_MAPPING = 49
    INVALID_TRANSACTION_TIMEOUT = 50
    CONCURRENT_TRANSACTIONS = 51
    TRANSACTION_COORDINATOR_FENCED = 52
    TRANSACTIONAL_ID_AUTHORIZATION_FAILED = 53
    SECURITY_DISABLED = 54
    OPERATION_NOT_ATTEMPTED = 55
    KAFKA_STORAGE_ERROR = 56
    LOG_DIR_NOT_FOUND = 57
    SASL_AUTHENTICATION_FAILED = 58
    UNKNOWN_PRODUCER_ID = 59
    REASSIGNMENT_IN_PROGRESS = 60
    DELEGATION_TOKEN_AUTH_DISABLED = 61
    DELEGATION_TOKEN_NOT_FOUND = 62
    DELEGATION_TOKEN_OWNER_MISMATCH = 63
    DELEGATION_TOKEN_REQUEST_NOT_ALLOWED = 64
    DELEGATION_TOKEN_AUTHORIZATION_FAILED = 65
    DELEGATION_TOKEN_EXPIRED = 66
    INVALID_PRINCIPAL_TYPE = 67
    NON_EMPTY_GROUP = 68
    GROUP_ID_NOT_FOUND = 69
    FETCH_SESSION_ID_NOT_FOUND = 70
    INVALID_FETCH_SESSION_EPOCH = 71
    LISTENER_NOT_FOUND = 72
    TOPIC_DELETION_DISABLED = 73
    FENCED_LEADER_EPOCH = 74
    UNKNOWN_LEADER_EPOCH = 75
    UNSUPPORTED_COMPRESSION_TYPE = 76
    STALE_BROKER_EPOCH = 77
    OFFSET_NOT_AVAILABLE = 78
    MEMBER_ID_REQUIRED = 79
    PREFERRED_LEADER_NOT_AVAILABLE = 80
    GROUP_MAX_SIZE_REACHED = 81
    FENCED_INSTANCE_ID = 82
    ELIGIBLE_LEADERS_NOT_AVAILABLE = 83
    ELECTION_NOT_NEEDED = 84
    NO_REASSIGNMENT_IN_PROGRESS = 85
    GROUP_SUBSCRIBED_TO_TOPIC = 86
    INVALID_RECORD = 87
    UNSTABLE_OFFSET_COMMIT = 88
    THROTTLING_QUOTA_EXCEEDED = 89
    PRODUCER_FENCED = 90
    RESOURCE_NOT_FOUND = 91
    DUPLICATE_RESOURCE = 92
    UNACCEPTABLE_CREDENTIAL = 93
    INCONSISTENT_VOTER_SET = 94
    INVALID_UPDATE_VERSION = 95
    FEATURE_UPDATE_FAILED = 96
    PRINCIPAL_DESERIALIZATION_FAILURE = 97
    SNAPSHOT_NOT_FOUND = 98
    POSITION_OUT_OF_RANGE = 99
    UNKNOWN_TOPIC_ID = 100
    DUPLICATE_BROKER_REGISTRATION = 101
    BROKER_ID_NOT_REGISTERED = 102
    INCONSISTENT_TOPIC_ID = 103
    INCONSISTENT_CLUSTER_ID = 104
    TRANSACTIONAL_ID_NOT_FOUND = 105
    FETCH_SESSION_TOPIC_ID_ERROR = 106
    INELIGIBLE_REPLICA = 107
    NEW_LEADER_ELECTED = 108
    OFFSET_MOVED_TO_TIERED_STORAGE = 109
    FENCED_MEMBER_EPOCH = 110
    UNRELEASED_INSTANCE_ID = 111
    UNSUPPORTED_ASSIGNOR = 112
    STALE_MEMBER_EPOCH = 113
    MISMATCHED_ENDPOINT_TYPE = 114
    UNSUPPORTED_ENDPOINT_TYPE = 115
    UNKNOWN_CONTROLLER_ID = 116
    UNKNOWN_SUBSCRIPTION_ID = 117
    TELEMETRY_TOO_LARGE = 118
    INVALID_REGISTRATION = 119
    TRANSACTION_ABORTABLE = 120
    INVALID_RECORD_STATE = 121
    SHARE_SESSION_NOT_FOUND = 122
    INVALID_SHARE_SESSION_EPOCH = 123
    FENCED_STATE_EPOCH = 124
    INVALID_VOTER_KEY = 125
    DUPLICATE_VOTER = 126
    VOTER_NOT_FOUND = 127
    INVALID_REGULAR_EXPRESSION = 128
    REBOOTSTRAP_REQUIRED = 129
    STREAMS_INVALID_TOPOLOGY = 130
    STREAMS_INVALID_TOPOLOGY_EPOCH = 131
    STREAMS_TOPOLOGY_FENCED = 132
    SHARE_SESSION_LIMIT_REACHED = 133

    @property
    def retriable(self) -> bool:
        """Whether Kafka clients retry automatically."""
        return self in RETRIABLE


RETRIABLE: frozenset[ErrorCode] = frozenset(
    {
        ErrorCode.CORRUPT_MESSAGE,
        ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
        ErrorCode.LEADER_NOT_AVAILABLE,
        ErrorCode.NOT_LEADER_OR_FOLLOWER,
        ErrorCode.REQUEST_TIMED_OUT,
        ErrorCode.REPLICA_NOT_AVAILABLE,
        ErrorCode.NETWORK_EXCEPTION,
        ErrorCode.COORDINATOR_LOAD_IN_PROGRESS,
        ErrorCode.COORDINATOR_NOT_AVAILABLE,
        ErrorCode.NOT_COORDINATOR,
        ErrorCode.NOT_ENOUGH_REPLICAS,
        ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND,
        ErrorCode.NOT_CONTROLLER,
        ErrorCode.CONCURRENT_TRANSACTIONS,
        ErrorCode.KAFKA_STORAGE_ERROR,
        ErrorCode.FETCH_SESSION_ID_NOT_FOUND,
        ErrorCode.INVALID_FETCH_SESSION_EPOCH,
        ErrorCode.LISTENER_NOT_FOUND,
        ErrorCode.FENCED_LEADER_EPOCH,
        ErrorCode.UNKNOWN_LEADER_EPOCH,
        ErrorCode.OFFSET_NOT_AVAILABLE,
        ErrorCode.PREFERRED_LEADER_NOT_AVAILABLE,
        ErrorCode.ELIGIBLE_LEADERS_NOT_AVAILABLE,
        ErrorCode.ELECTION_NOT_NEEDED,
        ErrorCode.UNSTABLE_OFFSET_COMMIT,
        ErrorCode.THROTTLING_QUOTA_EXCEEDED,
        ErrorCode.UNKNOWN_TOPIC_ID,
        ErrorCode.INCONSISTENT_TOPIC_ID,
        ErrorCode.FETCH_SESSION_TOPIC_ID_ERROR,
        ErrorCode.SHARE_SESSION_NOT_FOUND,
        ErrorCode.INVALID_SHARE_SESSION_EPOCH,
        ErrorCode.SHARE_SESSION_LIMIT_REACHED,
    }
)


UNCONFIRMED = frozenset(
    {
        ErrorCode.NOT_LEADER_OR_FOLLOWER,
        ErrorCode.REQUEST_TIMED_OUT,
        ErrorCode.COORDINATOR_NOT_AVAILABLE,
        ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND,
    }
)
"""Errors after which a change may be stored nevertheless."""

REFUSALS = frozenset({ErrorCode.KAFKA_STORAGE_ERROR, ErrorCode.NOT_ENOUGH_REPLICAS})
"""Errors of a server that responds, but stores nothing for now, for example because it is full."""


RECORD_ERRORS = frozenset(
    {
        ErrorCode.MESSAGE_TOO_LARGE,
        ErrorCode.RECORD_LIST_TOO_LARGE,
        ErrorCode.INVALID_RECORD,
        ErrorCode.INVALID_TIMESTAMP,
    }
)
"""Errors with which a broker rejects a whole batch for its size, or for one record. Parts of it may be accepted."""


MESSAGES: Mapping[ErrorCode, str] = {
    ErrorCode.OFFSET_OUT_OF_RANGE: "There is no record at this offset: it was deleted, or never written.",
    ErrorCode.UNKNOWN_TOPIC_OR_PARTITION: "There is no such topic or partition.",
    ErrorCode.ILLEGAL_GENERATION: "The group has rebalanced, and this generation is over. The member must rejoin.",
    ErrorCode.INCONSISTENT_GROUP_PROTOCOL: "The member's assignors do not match those of the group. Set the same"
    " partition.assignment.strategy for all members.",
    ErrorCode.UNKNOWN_MEMBER_ID: "The group does not have this member: it left, or its session timed out. It must"
    " rejoin.",
    ErrorCode.INVALID_SESSION_TIMEOUT: "The session timeout is outside the limits of the workers. Change it, or"
    " group.min.session.timeout.ms and group.max.session.timeout.ms.",
    ErrorCode.REBALANCE_IN_PROGRESS: "The group is rebalancing. The member must rejoin.",
    ErrorCode.FENCED_INSTANCE_ID: "Another member uses this group.instance.id. Give each member its own.",
}
"""Messages of errors that are raised without one."""


REDIS_WITH_ADDRESS = re.compile(r"\bRedis (?:at )?\S*[:/]\S*?(?=[.,:;]?(?:\s|$))")


class UsageError(Exception):
    """A user's input is wrong, and the message says what is expected. Commands then exit with code 2."""


ErrorKind = Literal[
    "",
    "may_not_create_topic",  # the login lacks the permission Create for a topic
    "redis_unreachable",  # Redis gives no connection, for another reason than the next two
    "redis_is_replica",
    "redis_closed_handshake",  # it has closed the connection during the TLS handshake
    "redis_lost_data",
    "other_database",  # a group belongs to another database than that of this process, which may be a preview
]
"""The causes that RedBroker itself distinguishes, although they share their error code with others."""


class KafkaError(Exception):
    """An error with one of Kafka's codes. If `retriable` is true, the same request may succeed later.

    The message says what happened, what it means, and what to do.
    """

    def __init__(self, code: ErrorCode, message: str = "", *, kind: ErrorKind = "") -> None:
        self.code = code
        self.kind = kind  # known only in the process that has raised the error
        self.message = message or _get_default_message(code)
        super().__init__(self.message)

    @property
    def retriable(self) -> bool:
        return self.code.retriable

    @property
    def may_be_done(self) -> bool:
        """Whether Redis may have stored the change, although its reply was lost or too late."""
        return self.code in UNCONFIRMED

    def __str__(self) -> str:
        return f"{self.code.name}: {self.message}"


class NotStoredError(KafkaError):
    """A change was refused until its time limit had ended. It is certainly not stored."""


def _get_default_message(code: ErrorCode) -> str:
    """Return the message in `MESSAGES`, or else the name of the code as a sentence."""
    return MESSAGES.get(code) or code.name.replace("_", " ").capitalize() + "."


def value_or_raise[T](value: T | Exception) -> T:
    """Return the value, or raise it if it is an error: for results that carry errors as values."""
    if isinstance(value, Exception):
        raise value
    return value


def hide_redis_addresses(message: str) -> str:
    """Remove Redis addresses from a message, as clients must not see them: `Redis at 10.0.0.7:6379` becomes `Redis`."""
    return REDIS_WITH_ADDRESS.sub("Redis", message)


def make_later_version_error(subject: str, code: ErrorCode = ErrorCode.UNSUPPORTED_VERSION) -> KafkaError:
    """Return the error for stored data that only a later version of RedBroker can read.

    `subject` begins the message, for example "The group has the state Paused".
    """
    return KafkaError(code, f"{subject}, which only a later version of RedBroker knows. fix: update this process")


def has_only_sdk() -> bool:
    """Return whether `redbroker-sdk` is installed, and the full package is not."""
    from glob import glob  # importlib.metadata would take 20 ms to import

    distributions = set()
    for folder in sys.path:
        for name in glob("redbroker*.dist-info", root_dir=folder):
            distributions.add(name.partition("-")[0])
    return "redbroker_sdk" in distributions and "redbroker" not in distributions


def format_install_advice(extra: str = "") -> str:
    """Return the advice for an error message on how to install RedBroker, or an extra of it.

    The advice is to install from the user's clone of the repository, because in a package index the name `redbroker`
    can belong to another project. Users who have only the SDK are pointed to its folder, if it has this extra.
    """
    target = "." if extra in ("", "test", "embedded", "reload") else f'".[{extra}]"'
    if extra in ("test", "embedded", "reload", "schemas") and has_only_sdk():
        target = f'"./sdk[{extra}]"'
    return f"run `pip install {target}` in your clone of RedBroker"


def suggest_similar_name(name: str, known_names: Iterable[str], otherwise: str = ".", *, prefix: str = "") -> str:
    """Return the end of the error message for an unknown name: `; did you mean …?` with the most similar known name.

    If none is similar, return `otherwise`. `prefix` is put before the suggested name.
    """
    import difflib  # slow to import, and needed only for errors

    matches = difflib.get_close_matches(name[:100], list(known_names), n=1)
    return f"; did you mean {prefix}{matches[0]}?" if matches else otherwise
