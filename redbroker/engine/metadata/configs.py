"""Dynamic configs of brokers and groups, and the settings that apply to each group.

Redis stores them in two hashes: broker configs by name, and group configs such as `consumer.session.timeout.ms` in the
fields `<config>:<group>`. They are read together with the topics. As in Kafka, a group can have configs before it
exists, and keeps them when it is deleted.

Some broker configs are rules of the cluster (`redbroker/settings/cluster_rules.py`). Their values replace those in the
settings of the engine, which all its parts share. So a part reads such a setting when it needs it, and does not keep
the value.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.settings.config import DEFAULTS, Settings
from redbroker.settings.kafka_configs.tables import BROKER_CONFIGS, GROUP_CONFIGS, OWN_DYNAMIC, RULES
from redbroker.settings.kafka_configs.values import group_settings, parse_broker_config, parse_group_config, readable

if TYPE_CHECKING:
    from redbroker.engine.keys import MetaKeys
    from redbroker.engine.metadata.durability import Durability

BROKER_CONFIGS_MAX = 1_000
NONE: Mapping[str, str] = {}
KEEP = "queue.keep.ms"
PAUSED = "queue.paused"
DLQ = "queue.dlq"
OF_QUEUES = {
    "share.auto.offset.reset": "earliest",
    "share.partition.max.record.locks": "10000",
    "errors.deadletterqueue.copy.record.enable": "true",
}
METADATA_MIN = 2_048
DLQ_PREFIX = RULES["group_share_dlq_prefix"]
ORDERS = (
    ("group_consumer_heartbeat_interval_ms", "group_consumer_session_timeout_ms", 1),
    ("group_share_heartbeat_interval_ms", "group_share_session_timeout_ms", 1),
    ("group_streams_heartbeat_interval_ms", "group_streams_session_timeout_ms", 1),
    ("group_min_session_timeout_ms", "group_max_session_timeout_ms", 0),
    ("memory_throttle_share", "memory_refuse_share", 0),
    ("num_partitions", "partitions_max", 0),
)
"""The first setting must be below the second one by at least the number."""

Store = Callable[[bytes, Mapping[str, str | None], bool], Awaitable[None]]
Check = Callable[[Mapping[str, str]], None]


def dlq_of(name: str) -> str:
    """The dead-letter topic of a job queue. Its share group can use it, whatever the name and configs should be."""
    return f"{name}.dlq"


def queue_of(topic: str) -> str:
    """The job queue that a topic can belong to: those of its priorities are `NAME.high` and `NAME.low`."""
    name, _, level = topic.rpartition(".")
    return name if name and level in ("high", "low") else topic


class Configs:
    """The configs as last read from Redis.

    `store` changes fields of a hash; None removes one. `check_broker` raises KafkaError for wrong broker configs.
    """

    def __init__(
        self, settings: Settings, durability: Durability, keys: MetaKeys, store: Store, check_broker: Check
    ) -> None:
        self._settings = settings
        self._durability = durability
        self._keys = keys
        self._store = store
        self._check_broker = check_broker
        self.own_settings = settings.model_copy(update={})
        """The settings of this process, without the rules of the cluster."""
        self.broker: Mapping[str, str] = {}
        """The broker configs, which apply to all workers."""
        self._groups: dict[str, dict[str, str]] = {}
        self._group_settings: dict[str, Settings] = {}  # created when first needed

    @property
    def client_creates_topics(self) -> bool:
        """Whether the SDK creates a topic when it first uses it. As in Kafka, client and cluster must both allow it."""
        return self.own_settings.auto_create_topics and self._settings.auto_create_topics

    def groups(self) -> list[str]:
        """The groups that have configs."""
        return sorted(self._groups)

    def of_group(self, group: str) -> Mapping[str, str]:
        """The configs that are set on a group."""
        return self._groups.get(group, NONE)

    def is_paused(self, group: str) -> bool:
        """Whether the members of a share group get no records."""
        return self._groups.get(group, NONE).get(PAUSED) == "true"

    def is_queue(self, group: str) -> bool:
        """Whether the SDK has stored the configs of a group for a job queue. Versions up to 0.7 stored no `KEEP`."""
        return KEEP in self.of_group(group) or self.of_group(group).items() >= OF_QUEUES.items()

    def is_level(self, topic: str, queue: str) -> bool:
        """False if a topic that is named as a priority of this queue is that of another one, such as `mails.low`."""
        return topic == queue or not self.is_queue(topic)

    def letters_of(self, queue: str) -> str:
        """The name of the dead-letter topic of a job queue."""
        return self.of_group(queue).get(DLQ) or dlq_of(queue)

    def keep_of(self, topic: str) -> tuple[str, int] | None:
        """The job queue of a topic, and how long it keeps finished jobs. None if no app has stored that."""
        for queue in (topic, queue_of(topic)):
            if (keep_ms := int(self.of_group(queue).get(KEEP, -1))) >= 0:
                return queue, keep_ms
        return None

    def group_settings(self, group: str) -> Settings:
        """The settings for a group: those of the engine, replaced by the group's configs."""
        if group in self._groups and group not in self._group_settings:
            self._group_settings[group] = self._settings.model_copy(update=group_settings(self._groups[group]))
        return self._group_settings.get(group, self._settings)

    def read(self, broker: Mapping[str, bytes], groups: Mapping[str, bytes]) -> bool:
        """Replace all configs by those of the hashes. Returns whether the settings for a group may have changed."""
        set = {name: value.decode() for name, value in broker.items()}
        others = {name: value for name, value in set.items() if name not in BROKER_CONFIGS}  # for plugins of clients
        before = self._settings.model_copy(update={})
        usable = readable(BROKER_CONFIGS, set)
        self.broker = others | {name: value for name, value in usable.items() if not _wrong_rule(name, value)}
        ruled = _without_contradictions(self._ruled_by(self.broker), self.broker)
        vars(self._settings).update({name: ruled[name] for name in RULES})
        self._durability.use_broker_configs(self.broker)
        by_group: dict[str, dict[str, str]] = {}
        for field, value in groups.items():
            name, _, group = field.partition(":")
            by_group.setdefault(group, {})[name] = value.decode()
        known = {group: readable(GROUP_CONFIGS, stored) for group, stored in by_group.items()}
        if known == self._groups and before == self._settings:
            return False
        self._groups = known
        self._group_settings = {}
        return True

    async def change_broker(
        self, set: Mapping[str, str | None], unset: Iterable[str] = (), *, validate_only: bool = False
    ) -> None:
        """Change broker configs. Raises INVALID_REQUEST, INVALID_CONFIG or POLICY_VIOLATION."""
        parsed = {name: parse_broker_config(name, value) for name, value in set.items()}
        self._durability.check(parsed, self.broker)
        if len({*self.broker, *parsed}) > BROKER_CONFIGS_MAX:
            raise KafkaError(ErrorCode.POLICY_VIOLATION, f"{BROKER_CONFIGS_MAX} broker configs are set already.")
        changed: dict[str, str | None] = dict.fromkeys(unset) | parsed
        after = {name: value for name, value in {**self.broker, **changed}.items() if value is not None}
        self._check_rules(parsed, after)
        self._check_broker(after)
        if validate_only:
            return
        # A lower min.insync.replicas also applies to its own change, because a replica may be missing.
        copies = self._durability.copies_default
        self._durability.use_broker_configs(after)
        if self._durability.copies_default > copies:
            self._durability.use_broker_configs(self.broker)
        try:
            await self._store(self._keys.configs, changed, True)
        finally:
            self._durability.use_broker_configs(self.broker)

    async def change_group(
        self,
        group: str,
        set: Mapping[str, str],
        unset: Iterable[str] = (),
        *,
        validate_only: bool = False,
        noted: bool = True,
    ) -> None:
        """Change the configs of a group, `noted` for the audit log. Raises INVALID_CONFIG or POLICY_VIOLATION."""
        parsed = {name: parse_group_config(name, value) for name, value in set.items()}
        changed: dict[str, str | None] = dict.fromkeys(unset) | parsed
        own = {name: value for name, value in {**self.of_group(group), **changed}.items() if value is not None}
        after = self._settings.model_copy(update=group_settings(own))
        if parsed and (problem := _problem(group, after)):
            raise KafkaError(ErrorCode.INVALID_CONFIG, problem)
        if parsed and group not in self._groups and len(self._groups) >= self._settings.groups_max:
            raise KafkaError(
                ErrorCode.POLICY_VIOLATION, f"groups_max ({self._settings.groups_max}) groups have configs already."
            )
        if not validate_only:
            fields = {f"{name}:{group}": value for name, value in changed.items()}
            await self._store(self._keys.group_configs, fields, noted)

    def _ruled_by(self, broker: Mapping[str, str]) -> Settings:
        """The settings of this process with the rules in these broker configs."""
        names = {name: str(OWN_DYNAMIC[name].setting) for name in broker.keys() & OWN_DYNAMIC.keys()}
        rules = {setting: Settings.model_fields[setting].parse(broker[name]) for name, setting in names.items()}
        return self.own_settings.model_copy(update=rules)

    def _check_rules(self, changes: Mapping[str, str], broker: Mapping[str, str]) -> None:
        """Raise INVALID_REQUEST if a new value is wrong, or if the change to `broker` causes a contradiction."""
        for name, value in changes.items():
            if reason := _wrong_rule(name, value):
                raise KafkaError(ErrorCode.INVALID_REQUEST, f"{name} = {value!r:.100} is wrong: {reason}.")
        before = self._ruled_by(self.broker)
        after = self._ruled_by(broker)
        if before == after:  # there can be many groups to check
            return
        known = {*self._contradictions(before)}
        for problem in self._contradictions(after):
            if problem not in known:
                raise KafkaError(ErrorCode.INVALID_REQUEST, problem)

    def _contradictions(self, settings: Settings) -> Iterator[str]:
        """Return why these rules do not fit together, or do not fit the configs of a group."""
        for lower, higher, gap in ORDERS:
            low = getattr(settings, lower)
            high = getattr(settings, higher)
            if low + gap > high:
                order = "be less than" if gap else "not exceed"
                yield f"{RULES[lower]} ({low}) must {order} {RULES.get(higher, higher)} ({high})."
        topic = settings.group_share_dlq_topic
        prefix = settings.group_share_dlq_prefix
        if topic and not topic.startswith(prefix):
            yield f"group.share.dlq.topic ({topic}) must begin with {DLQ_PREFIX} ({prefix})."
        for group, own in self._groups.items():
            if problem := _problem(group, settings.model_copy(update=group_settings(own))):
                yield f"This does not fit the configs of the group {group}: {problem}"


def _without_contradictions(settings: Settings, broker: Mapping[str, str]) -> dict[str, Any]:
    """Return the values of the settings. The process that has set a rule did not know the settings of this one.

    A setting that contradicts a rule gets its default. If two rules were changed at the same time, the higher one wins.
    """
    values = dict(vars(settings))
    for lower, higher, gap in ORDERS:
        own = [name for name in (lower, higher) if RULES.get(name) not in broker]
        if len(own) < 2 and higher in RULES and values[lower] + gap > values[higher]:
            values |= {name: DEFAULTS[name] for name in own}
            if values[lower] + gap > values[higher]:
                values[lower] = values[higher] // 3 if gap else values[higher]
    return values


def _wrong_rule(name: str, value: str) -> str | None:
    """Return why a rule of the cluster cannot have this value."""
    try:
        if name in OWN_DYNAMIC:
            Settings.model_fields[str(OWN_DYNAMIC[name].setting)].parse(value)
    except ValueError as reason:
        return str(reason)
    if name == RULES["offset_metadata_characters_max"] and int(value) < METADATA_MIN:
        return f"the minimum is {METADATA_MIN}, because apps with the SDK count deliveries in this metadata"
    return None


def _problem(group: str, settings: Settings) -> str | None:
    """Return why the configs of a group do not fit together."""
    for protocol in ("consumer", "share", "streams"):
        session = f"{protocol}_session_timeout_ms"
        heartbeat = f"{protocol}_heartbeat_interval_ms"
        if getattr(settings, f"group_{session}") <= getattr(settings, f"group_{heartbeat}"):
            return f"{session} must be greater than {heartbeat}.".replace("_", ".")
    topic = settings.group_share_dlq_topic
    prefix = settings.group_share_dlq_prefix
    if topic and topic != dlq_of(group) and not topic.startswith(prefix):
        return f"errors.deadletterqueue.topic.name = {topic} is wrong: it must begin with {prefix} ({DLQ_PREFIX})."
    return None
