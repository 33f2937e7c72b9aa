"""Dynamic configs of brokers and groups, and the settings that apply to each group.

Redis stores them in two hashes: broker configs by name, and group configs such as `consumer.session.timeout.ms` in the
fields `<config>:<group>`. They are read together with the topics. As in Kafka, a group can have configs before it
exists, and keeps them when it is deleted.

Some broker configs are rules of the cluster (`redbroker/settings/cluster_rules.py`). Their values replace those in the
settings of the engine, which all its parts share. So a part reads such a setting when it needs it, and does not keep
the value.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Protocol

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.settings.config import DEFAULTS, Settings
from redbroker.settings.kafka_configs.tables import (
    BROKER_CONFIGS,
    CLUSTER_RULE_CONFIGS,
    GROUP_CONFIGS,
    RULES,
    TOPIC_CONFIGS,
)
from redbroker.settings.kafka_configs.values import (
    keep_readable_configs,
    parse_broker_config,
    parse_group_config,
    to_group_settings,
)

if TYPE_CHECKING:
    from redbroker.engine.keys import MetaKeys
    from redbroker.engine.metadata.durability import Durability
    from redbroker.engine.metadata.topic import Topic

BROKER_CONFIGS_MAX = 1_000
NO_CONFIGS: Mapping[str, str] = {}
KEEP = "queue.keep.ms"
"""The group config for how long a job queue keeps finished jobs."""
PAUSED = "queue.paused"
"""The group config that is "true" while the members of a share group get no records."""
DLQ = "queue.dlq"
"""The group config with the name of a job queue's dead-letter topic."""
DLQ_TRUSTED = "queue.dlq.trusted"
"""The group config that is "false" if `DLQ` comes from a client without a permission on that topic."""
QUEUE_CONFIGS = {
    "share.auto.offset.reset": "earliest",
    "share.partition.max.record.locks": "10000",
    "errors.deadletterqueue.copy.record.enable": "true",
}
"""The group configs that the SDK sets for each job queue."""
METADATA_MIN = 2_048
"""The lowest value for the longest metadata of a committed offset."""
DLQ_PREFIX = RULES["group_share_dlq_prefix"]
ORDERED_SETTINGS = (
    ("group_consumer_heartbeat_interval_ms", "group_consumer_session_timeout_ms", 1),
    ("group_share_heartbeat_interval_ms", "group_share_session_timeout_ms", 1),
    ("group_streams_heartbeat_interval_ms", "group_streams_session_timeout_ms", 1),
    ("group_min_session_timeout_ms", "group_max_session_timeout_ms", 0),
    ("memory_throttle_share", "memory_refuse_share", 0),
    ("num_partitions", "partitions_max", 0),
)
"""Pairs of settings, and a gap: the first one must be below the second one by at least the gap."""

Check = Callable[[Mapping[str, str]], None]


class Store(Protocol):
    """Changes fields of a hash in Redis; None removes one. With `audit`, the audit log gets the change."""

    async def __call__(self, key: bytes, values: Mapping[str, str | None], *, audit: bool) -> None: ...


def default_dlq_name(name: str) -> str:
    """Return the default dead-letter topic of a job queue. Its share group can use it without the prefix or configs."""
    return f"{name}.dlq"


def queue_of(topic: str) -> str:
    """Return the name of the job queue that a topic would belong to: its name without a suffix `.high` or `.low`."""
    name, _, priority = topic.rpartition(".")
    return name if name and priority in ("high", "low") else topic


def list_queue_topics(topics: Collection[str], queue: str) -> list[str]:
    """Return the name of a queue's topic, and the names of its priority topics that are among `topics`.

    To read or change the jobs of a queue, a user needs the permission on each of these topics.
    """
    priority_topics = (f"{queue}.high", f"{queue}.low")
    return [queue] + [name for name in priority_topics if name in topics]


def list_priority_topics(queue: str) -> list[str]:
    """Return the names of the topics for the priorities of a queue, the highest first."""
    return [f"{queue}.high", queue, f"{queue}.low"]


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
        self._group_configs: dict[str, dict[str, str]] = {}
        self._group_settings: dict[str, Settings] = {}  # created when first needed

    @property
    def client_creates_topics(self) -> bool:
        """Whether the SDK creates a topic when it first uses it. As in Kafka, client and cluster must both allow it."""
        return self.own_settings.auto_create_topics and self._settings.auto_create_topics

    @property
    def has_retention(self) -> bool:
        """Whether a user has set the retention time of the cluster, as log.retention.ms or a synonym."""
        return any(synonym.name in self.broker for synonym in TOPIC_CONFIGS["retention.ms"].synonyms)

    def has_default_retention(self, topic: Topic) -> bool:
        """Return whether no user has set the age at which a topic's records are deleted. Then owed records stay."""
        return "retention.ms" not in topic.configs and not self.has_retention

    def groups(self) -> list[str]:
        """Return the names of the groups that have configs, sorted."""
        return sorted(self._group_configs)

    def get_group_configs(self, group: str) -> Mapping[str, str]:
        """Return the configs that are set on a group."""
        return self._group_configs.get(group, NO_CONFIGS)

    def is_paused(self, group: str) -> bool:
        """Return whether the members of a share group get no records."""
        return self._group_configs.get(group, NO_CONFIGS).get(PAUSED) == "true"

    def is_queue(self, group: str) -> bool:
        """Return whether the SDK has stored the configs of a job queue for this group."""
        configs = self.get_group_configs(group)
        return KEEP in configs or configs.items() >= QUEUE_CONFIGS.items()  # a stored queue can lack `KEEP`

    def is_priority_topic(self, topic: str, queue: str) -> bool:
        """Return whether a topic that is named like a priority of `queue` really belongs to that queue.

        `mails.low` does not belong to `mails` if it is a queue itself.
        """
        return topic == queue or not self.is_queue(topic)

    def get_dead_letter_topic(self, queue: str) -> str:
        """Return the name of the dead-letter topic of a job queue."""
        return self.get_group_configs(queue).get(DLQ) or default_dlq_name(queue)

    def find_queue_retention(self, topic: str) -> tuple[str, int] | None:
        """Return the job queue of a topic, and for how many ms it keeps finished jobs. None if that is not stored."""
        for queue in (topic, queue_of(topic)):
            keep_ms = int(self.get_group_configs(queue).get(KEEP, -1))
            if keep_ms >= 0:
                return queue, keep_ms
        return None

    def group_settings(self, group: str) -> Settings:
        """Return the settings for a group: those of the engine, replaced by the group's configs.

        The dead-letter topic of a job queue (`DLQ`) also serves its share group, unless one is set for that.
        """
        if group in self._group_configs and group not in self._group_settings:
            configs = self._group_configs[group]
            settings = self._settings.model_copy(update=to_group_settings(configs))
            if DLQ in configs and not settings.group_share_dlq_topic:
                settings = settings.model_copy(update={"group_share_dlq_topic": configs[DLQ]})
            self._group_settings[group] = settings
        return self._group_settings.get(group, self._settings)

    def read(self, broker: Mapping[str, bytes], groups: Mapping[str, bytes]) -> bool:
        """Replace all cached configs by the contents of their two Redis hashes.

        The fields of `groups` are `<config>:<group>`. Return whether the settings for any group may have changed.
        """
        settings_before = self._settings.model_copy(update={})
        self._apply_broker_configs(broker)
        stored_by_group: dict[str, dict[str, str]] = {}
        for field, value in groups.items():
            name, _, group = field.partition(":")
            stored_by_group.setdefault(group, {})[name] = value.decode()
        configs_by_group = {
            group: keep_readable_configs(GROUP_CONFIGS, stored) for group, stored in stored_by_group.items()
        }
        if configs_by_group == self._group_configs and settings_before == self._settings:
            return False
        self._group_configs = configs_by_group
        self._group_settings = {}
        return True

    def _apply_broker_configs(self, stored: Mapping[str, bytes]) -> None:
        """Use the stored broker configs, and ignore invalid ones.

        Some are rules of the cluster, which override a setting in every process. These are written into the settings of
        the engine.
        """
        configs = {name: value.decode() for name, value in stored.items()}
        # Configs that RedBroker does not know are for plugins of clients.
        plugin_configs = {name: value for name, value in configs.items() if name not in BROKER_CONFIGS}
        readable_configs = keep_readable_configs(BROKER_CONFIGS, configs)
        valid_configs = {
            name: value for name, value in readable_configs.items() if not _find_value_problem(name, value)
        }
        self.broker = plugin_configs | valid_configs
        values = _resolve_contradictions(self._settings_with_rules(self.broker), self.broker)
        vars(self._settings).update({name: values[name] for name in RULES})  # in place: all parts share the settings
        self._durability.use_broker_configs(self.broker)

    async def change_broker(
        self, set: Mapping[str, str | None], unset: Iterable[str] = (), *, validate_only: bool = False
    ) -> None:
        """Remove the broker configs in `unset`, and store those in `set`. With `validate_only`, only check them.

        Raises INVALID_REQUEST, INVALID_CONFIG or POLICY_VIOLATION.
        """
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
        # Operators lower min.insync.replicas when a replica is missing, so this write must not wait for that replica.
        # Therefore use the new value for the write already, unless it is higher than the old one.
        copies_before = self._durability.copies_default
        self._durability.use_broker_configs(after)
        if self._durability.copies_default > copies_before:
            self._durability.use_broker_configs(self.broker)
        try:
            await self._store(self._keys.configs, changed, audit=True)
        finally:
            self._durability.use_broker_configs(self.broker)

    async def change_group(
        self,
        group: str,
        set: Mapping[str, str],
        unset: Iterable[str] = (),
        *,
        validate_only: bool = False,
        audit: bool = True,
    ) -> None:
        """Remove the configs of a group in `unset`, and store those in `set`. With `validate_only`, only check them.

        With `audit`, the audit log gets the change. Raises INVALID_CONFIG or POLICY_VIOLATION.
        """
        parsed = {name: parse_group_config(name, value) for name, value in set.items()}
        changed: dict[str, str | None] = dict.fromkeys(unset) | parsed
        configs_after = {
            name: value for name, value in {**self.get_group_configs(group), **changed}.items() if value is not None
        }
        settings_after = self._settings.model_copy(update=to_group_settings(configs_after))
        problem = _find_group_problem(group, settings_after) if parsed else None
        if problem:
            raise KafkaError(ErrorCode.INVALID_CONFIG, problem)
        if parsed and group not in self._group_configs and len(self._group_configs) >= self._settings.groups_max:
            raise KafkaError(
                ErrorCode.POLICY_VIOLATION, f"groups_max ({self._settings.groups_max}) groups have configs already."
            )
        if not validate_only:
            fields = {f"{name}:{group}": value for name, value in changed.items()}
            await self._store(self._keys.group_configs, fields, audit=audit)

    def _settings_with_rules(self, broker: Mapping[str, str]) -> Settings:
        """Return a copy of this process's own settings, in which these broker configs replace the matching ones."""
        rules = {}
        for config in broker.keys() & CLUSTER_RULE_CONFIGS.keys():
            setting = str(CLUSTER_RULE_CONFIGS[config].setting)
            rules[setting] = Settings.model_fields[setting].parse(broker[config])
        return self.own_settings.model_copy(update=rules)

    def _check_rules(self, changes: Mapping[str, str], broker: Mapping[str, str]) -> None:
        """Raise INVALID_REQUEST if a value in `changes` is wrong, or causes a new contradiction between settings.

        `broker` has all broker configs as they would be after the change. Contradictions that exist already are
        tolerated.
        """
        for name, value in changes.items():
            if reason := _find_value_problem(name, value):
                raise KafkaError(ErrorCode.INVALID_REQUEST, f"{name} = {value!r:.100} is wrong: {reason}.")
        before = self._settings_with_rules(self.broker)
        after = self._settings_with_rules(broker)
        if before == after:  # skip the search, which checks every group
            return
        old_problems = {*self._find_contradictions(before)}
        for problem in self._find_contradictions(after):
            if problem not in old_problems:
                raise KafkaError(ErrorCode.INVALID_REQUEST, problem)

    def _find_contradictions(self, settings: Settings) -> Iterator[str]:
        """Yield a sentence for each way in which these rules contradict each other, or the configs of a group.

        The rules are the settings that broker configs override for all processes. `RULES` has their config names.
        """
        for lower, higher, gap in ORDERED_SETTINGS:
            # The setting named `lower` must be at least `gap` below the one named `higher`.
            low = getattr(settings, lower)
            high = getattr(settings, higher)
            if low + gap > high:
                relation = "be less than" if gap else "not exceed"
                yield f"{RULES[lower]} ({low}) must {relation} {RULES.get(higher, higher)} ({high})."
        topic = settings.group_share_dlq_topic
        prefix = settings.group_share_dlq_prefix
        if topic and not topic.startswith(prefix):
            yield f"group.share.dlq.topic ({topic}) must begin with {DLQ_PREFIX} ({prefix})."
        for group, configs in self._group_configs.items():
            settings_for_group = settings.model_copy(update=to_group_settings(configs))
            if problem := _find_group_problem(group, settings_for_group):
                yield f"This does not fit the configs of the group {group}: {problem}"


def _resolve_contradictions(settings: Settings, broker: Mapping[str, str]) -> dict[str, Any]:
    """Return the values of the settings, corrected where a rule of the cluster contradicts another setting.

    A rule is a broker config that overrides a setting in every process. The process that stored it did not know the
    local settings of this one, so a pair in `ORDERED_SETTINGS` can be in the wrong order. Then the local setting of the
    pair gets its default. If that does not help, as when two rules were changed at the same time, the setting that must
    be higher wins, and the other one is lowered.
    """
    values = dict(vars(settings))
    for lower, higher, gap in ORDERED_SETTINGS:
        local_names = [name for name in (lower, higher) if RULES.get(name) not in broker]
        involves_rule = len(local_names) < 2
        if involves_rule and higher in RULES and values[lower] + gap > values[higher]:
            values |= {name: DEFAULTS[name] for name in local_names}
            if values[lower] + gap > values[higher]:
                # The pairs with a gap are heartbeat intervals and session timeouts: allow three heartbeats.
                values[lower] = values[higher] // 3 if gap else values[higher]
    return values


def _find_value_problem(name: str, value: str) -> str | None:
    """Return why a rule of the cluster cannot have this value, or None if it can."""
    try:
        if name in CLUSTER_RULE_CONFIGS:
            Settings.model_fields[str(CLUSTER_RULE_CONFIGS[name].setting)].parse(value)
    except ValueError as reason:
        return str(reason)
    if name == RULES["offset_metadata_characters_max"] and int(value) < METADATA_MIN:
        return f"the minimum is {METADATA_MIN}, because apps with the SDK count deliveries in this metadata"
    return None


def _find_group_problem(group: str, settings: Settings) -> str | None:
    """Return why the configs of a group do not fit together, or None if they do."""
    for protocol in ("consumer", "share", "streams"):
        session = f"{protocol}_session_timeout_ms"
        heartbeat = f"{protocol}_heartbeat_interval_ms"
        if getattr(settings, f"group_{session}") <= getattr(settings, f"group_{heartbeat}"):
            return f"{session} must be greater than {heartbeat}.".replace("_", ".")
    topic = settings.group_share_dlq_topic
    prefix = settings.group_share_dlq_prefix
    if topic and topic != default_dlq_name(group) and not topic.startswith(prefix):
        return f"errors.deadletterqueue.topic.name = {topic} is wrong: it must begin with {prefix} ({DLQ_PREFIX})."
    return None
