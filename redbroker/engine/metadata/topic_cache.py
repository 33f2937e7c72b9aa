"""The topics as this process has last read them from Redis."""

from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import TYPE_CHECKING
from uuid import UUID

from redbroker.base.errors import KafkaError
from redbroker.engine.metadata.topic import Topic, unpack_topic
from redbroker.settings.kafka_configs.values import build_static_configs, resolve_topic_defaults

if TYPE_CHECKING:
    from redbroker.settings.config import Settings


class TopicCache:
    """All topics, by name and id. A topic's object stays the same until the topic changes."""

    def __init__(self, settings: Settings) -> None:
        self._static_configs = build_static_configs(settings)
        self._broker_configs: Mapping[str, str] = {}
        self._defaults: Mapping[str, str] = resolve_topic_defaults({}, self._static_configs)
        self._topics: dict[str, Topic] = {}
        self._by_id: dict[UUID, Topic] = {}
        self._stored: dict[str, bytes] = {}  # by name: the JSON of each topic
        self._tiered: set[str] = set()
        self._with_delayed_events: set[str] = set()
        self._dotted_names: dict[str, str] = {}  # names with `.`, by their spelling with `_`
        self._watchers: set[Callable[[], None]] = set()
        self.refused: dict[str, KafkaError] = {}
        """The authorization error of each topic that this process may not use, by name.

        It is always empty here, because direct access to Redis has no ACLs for topics. Only remote clients fill theirs.
        """
        self.version = 0
        """Grows with each change. Callers compare it to notice changes."""

    def default(self, config: str) -> str:
        """Return the value of a topic config in a new topic."""
        return self._defaults[config]

    def get(self, name: str) -> Topic | None:
        """Return the topic with this name, or None."""
        return self._topics.get(name)

    def by_id(self, topic_id: UUID) -> Topic | None:
        """Return the topic with this id, or None."""
        return self._by_id.get(topic_id)

    def all(self) -> Mapping[str, Topic]:
        """Return all topics by name. The mapping follows later changes."""
        return MappingProxyType(self._topics)

    def list_with_delayed_events(self) -> list[Topic]:
        """Return the topics to which an event was ever sent for later."""
        return [self._topics[name] for name in sorted(self._with_delayed_events)]

    def watch(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` whenever `version` grows. Returns a function that ends this."""
        self._watchers.add(callback)
        return lambda: self._watchers.discard(callback)

    # --- private: used by Topics ---------------------------------------------------------------------------

    def _update(self, topics: Mapping[str, bytes | None], broker_configs: Mapping[str, str]) -> None:
        """Update the cache from `topics`, which has the stored JSON of each changed topic, or None if it was deleted.

        The broker configs determine the defaults of topic configs. If a topic cannot be decoded, its error is raised
        after the others are updated.
        """
        if broker_configs != self._broker_configs:
            defaults = resolve_topic_defaults(broker_configs, self._static_configs)
            self._broker_configs = broker_configs
            if defaults != self._defaults:  # they are part of each topic, so all must be unpacked again
                self._defaults = defaults
                topics = {**self._stored, **topics}
        errors = []
        for name, stored in topics.items():
            try:
                if stored:
                    self._put(name, stored)
                elif name in self._topics:
                    self._remove(self._topics[name])
            except KafkaError as error:
                errors.append(error)
        if errors:
            raise errors[0]

    def _unpack(self, name: str, stored: bytes) -> Topic:
        """Decode a stored topic with the current defaults, without caching it."""
        return unpack_topic(name, stored, self._defaults)

    def _put(self, name: str, stored: bytes) -> Topic:
        """Cache a topic from its stored form, and return it. If it has changed, notify the watchers."""
        before = self._topics.get(name)
        if before is not None and self._stored[name] == stored and before.defaults is self._defaults:
            return before
        topic = self._unpack(name, stored)
        if before is not None:
            self._by_id.pop(before.id, None)
        self._topics[name] = topic
        self._by_id[topic.id] = topic
        self._stored[name] = stored
        if topic.tiered:
            self._tiered.add(name)
        else:
            self._tiered.discard(name)
        if topic.has_delayed_events:
            self._with_delayed_events.add(name)
        else:
            self._with_delayed_events.discard(name)
        if "." in name:  # for `_find_colliding`: as in Kafka, `a.b` and `a_b` cannot both exist
            self._dotted_names[name.replace(".", "_")] = name
        self._notify()
        return topic

    def _remove(self, topic: Topic) -> None:
        """Remove a topic, unless another one has its name now."""
        name = topic.name
        underscored = topic.name.replace(".", "_")
        cached = self._topics.get(name)
        if cached is not None and cached.id == topic.id:
            del self._topics[name], self._stored[name]
            self._by_id.pop(topic.id, None)
            self._tiered.discard(name)
            self._with_delayed_events.discard(name)
            if self._dotted_names.get(underscored) == name:
                del self._dotted_names[underscored]
            self._notify()

    def _find_colliding(self, name: str) -> str | None:
        """Return the name of a topic that differs from this name at most in `.` and `_`, or None."""
        underscored = name.replace(".", "_")
        return underscored if underscored in self._topics else self._dotted_names.get(underscored)

    def _notify(self) -> None:
        """Increase `version`, and call the watchers."""
        self.version += 1
        for callback in tuple(self._watchers):
            callback()
