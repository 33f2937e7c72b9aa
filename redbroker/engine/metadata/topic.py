"""A topic: its name, id, partitions and configs."""

import re
import uuid
from collections.abc import Mapping
from dataclasses import dataclass, field
from uuid import UUID

import orjson

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.settings.kafka_configs.tables import TOPIC_CONFIGS
from redbroker.settings.kafka_configs.tiering import is_tiered
from redbroker.settings.kafka_configs.values import keep_readable_configs, resolve_topic_defaults
from redbroker.wire.compression import CODECS

NAME_LENGTH_MAX = 249
FINISHED = "finished "
"""The beginning of the config `mirror.source` of a topic that was a mirror."""
HIDDEN_CONFIGS: Mapping[str, str] = resolve_topic_defaults({}, {}) | {
    "retention.ms": "-1",
    "max.message.bytes": str(32 << 20),
    "message.timestamp.after.max.ms": str(2**63 - 1),
}
"""The `defaults` of a topic whose configs a client may not see. They limit nothing, so the broker decides."""


@dataclass(frozen=True, slots=True)
class Topic:
    """A topic. `configs` are those set on it; `defaults` are the values of all others, by default Kafka's.

    The other fields are the values in effect, already converted to their types.
    """

    name: str
    id: UUID
    partitions: int
    configs: Mapping[str, str] = field(default_factory=dict, hash=False)
    created_ms: int = 0
    defaults: Mapping[str, str] | None = field(default=None, compare=False, repr=False)
    has_delayed_events: bool = False
    """Whether an event was ever sent to it for later. Movers watch only such topics."""
    erased_ms: int = 0
    """When a key was last erased from it, or 0. Running handlers follow each change. With `kafka://`, it stays 0."""

    hex: bytes = field(init=False, compare=False, repr=False)  # the id as an argument of scripts: 32 hex digits
    max_message_bytes: int = field(init=False, compare=False, repr=False)
    log_append_time: bool = field(init=False, compare=False, repr=False)
    compacted: bool = field(init=False, compare=False, repr=False)  # never true if tiered
    deleting: bool = field(init=False, compare=False, repr=False)  # cleanup.policy contains delete
    min_insync_replicas: int | None = field(init=False, compare=False, repr=False)  # None: the setting decides
    timestamp_before_max_ms: int = field(init=False, compare=False, repr=False)
    timestamp_after_max_ms: int = field(init=False, compare=False, repr=False)
    retention_ms: int = field(init=False, compare=False, repr=False)
    retention_bytes: int = field(init=False, compare=False, repr=False)
    tiered: bool = field(init=False, compare=False, repr=False)  # the bucket holds its older records
    copying: bool = field(init=False, compare=False, repr=False)  # new records are copied to the bucket
    local_retention_ms: int = field(init=False, compare=False, repr=False)  # in Redis; as retention_ms if not copying
    local_retention_bytes: int = field(init=False, compare=False, repr=False)
    codec: int | None = field(init=False, compare=False, repr=False)  # as in `CODECS`; None: the producer's
    codec_level: int | None = field(init=False, compare=False, repr=False)  # None: the codec's default
    min_cleanable_dirty_ratio: float = field(init=False, compare=False, repr=False)
    min_compaction_lag_ms: int = field(init=False, compare=False, repr=False)
    max_compaction_lag_ms: int = field(init=False, compare=False, repr=False)
    dirty_wait_ms: int = field(init=False, compare=False, repr=False)  # the usual wait for a compaction
    delete_retention_ms: int = field(init=False, compare=False, repr=False)
    mirror_source: str = field(init=False, compare=False, repr=False)  # if set, only the mirror appends records

    def __post_init__(self) -> None:
        """Compute the typed fields from the configs and their defaults."""
        defaults = resolve_topic_defaults({}, {}) if self.defaults is None else self.defaults
        values = {**defaults, **self.configs}
        copies = values.get("min.insync.replicas")
        tiered = is_tiered(values)
        copying = tiered and values["remote.log.copy.disable"] == "false"
        typed_fields = {
            "hex": self.id.hex.encode(),
            "max_message_bytes": int(values["max.message.bytes"]),
            "log_append_time": values["message.timestamp.type"] == "LogAppendTime",
            "compacted": "compact" in values["cleanup.policy"] and not tiered,
            "deleting": "delete" in values["cleanup.policy"],
            "min_insync_replicas": int(copies) if copies else None,
            "timestamp_before_max_ms": int(values["message.timestamp.before.max.ms"]),
            "timestamp_after_max_ms": int(values["message.timestamp.after.max.ms"]),
            "retention_ms": int(values["retention.ms"]),
            "retention_bytes": int(values["retention.bytes"]),
            "tiered": tiered,
            "copying": copying,
            "local_retention_ms": _local_retention(values, "retention.ms", copying),
            "local_retention_bytes": _local_retention(values, "retention.bytes", copying),
            "codec": CODECS.get(values["compression.type"].replace("uncompressed", "none")),
            "codec_level": _codec_level(values),
            "min_cleanable_dirty_ratio": float(values["min.cleanable.dirty.ratio"]),
            "min_compaction_lag_ms": int(values["min.compaction.lag.ms"]),
            "max_compaction_lag_ms": int(values["max.compaction.lag.ms"]),
            "dirty_wait_ms": min(int(values["segment.ms"]), int(values["max.compaction.lag.ms"])),
            "delete_retention_ms": int(values["delete.retention.ms"]),
            "mirror_source": "" if values["mirror.source"].startswith(FINISHED) else values["mirror.source"],
        }
        for name, value in typed_fields.items():
            object.__setattr__(self, name, value)

    @property
    def mirrored_id(self) -> str:
        """The id in Kafka of the topic from which a mirror copies or has copied this one. Empty if there is none."""
        return self.configs.get("mirror.source", "").rpartition(" ")[2]

    def partition_error(self, partition: object) -> str:
        """Return the message of an error about a partition that this topic does not have."""
        return f"{self.name} has partitions 0 to {self.partitions - 1}, not {partition}."

    def mirror_error(self) -> KafkaError:
        """Return the retriable error that producers get while a mirror copies this topic from `mirror_source`."""
        servers = self.mirror_source.partition(" ")[0]
        return KafkaError(
            ErrorCode.KAFKA_STORAGE_ERROR,
            f"{self.name} is a mirror, so its producers must wait. fix: stop those in Kafka, then run: redbroker mirror"
            f" finish {servers} {self.name}",
        )


def _local_retention(values: Mapping[str, str], name: str, copying: bool) -> int:
    """Return the retention limit `name` for the records in Redis.

    That is the config `local.<name>`. The limit of the whole log, `name`, applies instead if no records are copied to
    the bucket, or if the local config is -2, as in Kafka.
    """
    local = int(values[f"local.{name}"])
    return local if copying and local != -2 else int(values[name])


def _codec_level(values: Mapping[str, str]) -> int | None:
    """Return the compression level of the topic's codec, or None if it has none or Kafka's default."""
    name = f"compression.{values['compression.type']}.level"
    return int(values[name]) if name in values and values[name] != TOPIC_CONFIGS[name].default else None


def check_name(name: str) -> None:
    """Raise INVALID_TOPIC_EXCEPTION if a name breaks Kafka's rules."""
    reason = None
    if not name:
        reason = "the empty string is not allowed"
    elif name in (".", ".."):
        reason = f"{name!r} is not allowed"
    elif len(name) > NAME_LENGTH_MAX:
        reason = f"it is longer than {NAME_LENGTH_MAX} characters"
    elif not re.fullmatch(r"[A-Za-z0-9._-]+", name):
        reason = f"{name[:100]!r} contains characters other than ASCII letters, digits, '.', '_' and '-'"
    if reason:
        raise KafkaError(ErrorCode.INVALID_TOPIC_EXCEPTION, f"Topic name is invalid: {reason}.")


def check_topic_argument(argument: str, name: object) -> None:
    """Raise TypeError or INVALID_TOPIC_EXCEPTION if an argument of the SDK is not the name of a topic.

    `argument` is the name of the parameter, for the error message, and `name` is the value that the user has passed.
    """
    if not isinstance(name, str):
        name_attribute = getattr(name, "name", None)
        if argument == "dlq" and isinstance(name, bool):
            example = "NAME.dlq"
        elif isinstance(name_attribute, str):
            example = name_attribute
        else:
            example = "orders"
        raise TypeError(
            f"{argument} is an object of {type(name).__name__}, but it must be the name of a topic. Fix:"
            f' {argument}="{example}"'
        )
    check_name(name)


def new_topic_id() -> UUID:
    """Return a random id whose base64 form does not begin with `-`, which command lines would read as an option."""
    while True:
        topic_id = uuid.uuid4()
        first_base64_digit = topic_id.bytes[0] >> 2
        if first_base64_digit != 62:  # 62 is `-`
            return topic_id


def pack_topic(topic_id: UUID, partitions: int, configs: Mapping[str, str], created_ms: int) -> bytes:
    """Encode a topic as it is stored: the same bytes that create_topic.lua writes."""
    value = {"id": topic_id.hex, "partitions": partitions, "configs": dict(configs), "created_ms": created_ms}
    return orjson.dumps(value)


def repack_topic(stored: bytes, partitions: int, changed: Mapping[str, str | None]) -> bytes:
    """Return a stored topic with this number of partitions, and with the `changed` configs. None removes a config.

    Fields and configs that this version of RedBroker does not know are kept, because a later one may have added them.
    """
    value = orjson.loads(stored)
    configs = {name: config for name, config in {**value["configs"], **changed}.items() if config is not None}
    return orjson.dumps(value | {"partitions": partitions, "configs": configs})


def repack_with_delayed_events(stored: bytes) -> bytes:
    """Return a stored topic with `has_delayed_events`."""
    value = orjson.loads(stored)
    return stored if value.get("delayed_events") else orjson.dumps(value | {"delayed_events": True})


def repack_as_erased(stored: bytes, now_ms: int) -> bytes:
    """Return a stored topic with a later `erased_ms`, also if the clock is behind."""
    value = orjson.loads(stored)
    return orjson.dumps(value | {"erased_ms": max(now_ms, value.get("erased_ms", 0) + 1)})


def unpack_topic(name: str, stored: bytes, defaults: Mapping[str, str] | None) -> Topic:
    """Decode a stored topic. Raise UNSUPPORTED_VERSION if it has an unknown form."""
    try:
        value = orjson.loads(stored)
        configs = keep_readable_configs(TOPIC_CONFIGS, value["configs"])
        return Topic(
            name=name,
            id=UUID(value["id"]),
            partitions=int(value["partitions"]),
            configs=configs,
            created_ms=int(value["created_ms"]),
            defaults=defaults,
            has_delayed_events=bool(value.get("delayed_events")),
            erased_ms=int(value.get("erased_ms", 0)),
        )
    except AttributeError, KeyError, TypeError, ValueError:
        raise KafkaError(
            ErrorCode.UNSUPPORTED_VERSION,
            f"Topic {name} has a form that only a later version of RedBroker knows, or it is damaged. fix: update this"
            " process, or restore a backup",
        ) from None
