"""The schemas of the topics of an app, and their registry."""

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, Protocol

from redbroker.app.wiring.schemas import create_schema_registry
from redbroker.base.troubles import Troubles

if TYPE_CHECKING:
    from redbroker.settings.config import Settings


class Schema(Protocol):
    """What the app uses of the user's `Avro`, `Protobuf` or `JsonSchema`."""

    @property
    def _format(self) -> str: ...
    @property
    def _text(self) -> str | None: ...
    @property
    def _message_name(self) -> str | None: ...
    def _list_type_names(self) -> list[str] | None: ...


class TopicSchema(Protocol):
    """The schema of the keys or of the values of one topic. `features/schemas/app/topic_schema.py` describes it."""

    part: str

    @property
    def definition(self) -> Schema: ...
    @property
    def problem(self) -> str: ...
    @property
    def source(self) -> str | None: ...
    def connect(self, registry: Any, troubles: Troubles) -> None: ...
    async def register(self, within_s: float | None) -> None: ...
    async def load(self, records: Iterable[Any]) -> None: ...
    def peek(self, data: bytes) -> Any: ...
    def encode_without_id(self, value: Any) -> bytes | None: ...
    async def load_id_prefix(self, source: str | None, within_s: float) -> bytes: ...


class Registry(Protocol):
    """The client of a schema registry. The app only passes it on, and shows its `mock` to tests."""

    mock: Any


class AppSchemas(dict[str, Sequence[TopicSchema]]):
    """The schemas of an app's keys and values, by topic. Most apps have none.

    `max_block_s`: how long a send outside of handlers waits for the registry.
    """

    def __init__(self, max_block_s: float) -> None:
        super().__init__()
        self._max_block_s = max_block_s
        self._started_with: tuple[Settings, bool] | None = None  # the arguments of `start`
        self._registry: Registry | None = None
        self._troubles = Troubles()
        self.registry_owner = self  # in a test with several apps, all use the registry of the first

    def add(self, topic: str, schemas: Sequence[TopicSchema]) -> None:
        """Add the schemas of a topic. If the app has started, connect them to its registry."""
        if self._started_with:
            for schema in schemas:
                schema.connect(self.registry, self._troubles)
        if schemas:
            self[topic] = schemas

    def start(self, settings: Settings, troubles: Troubles, *, under_test: bool) -> None:
        """Connect all schemas to a new registry, because the app starts. This sends no request."""
        self._started_with = (settings, under_test)
        self._troubles = troubles
        self._registry = None
        for schemas in self.values():
            for schema in schemas:
                schema.connect(self.registry, self._troubles)

    @property
    def registry(self) -> Registry:
        """The registry of the started app, created on first use. Raises `SettingsError` if the app has no URL for one.

        A test has a registry in memory: its own, unless a `mock://` URL names one.
        """
        if self.registry_owner is not self:
            return self.registry_owner.registry
        if self._registry is None:
            assert self._started_with is not None
            settings, under_test = self._started_with
            self._registry = create_schema_registry(settings, under_test=under_test)
        return self._registry

    def problems(self) -> dict[str, str]:
        """Return why records wait for the schema registry, by topic."""
        problems = {}
        for topic, schemas in self.items():
            for schema in schemas:
                if schema.problem:
                    problems[topic] = schema.problem
        return problems

    async def register(self, topic: str, *, without_time_limit: bool = False) -> None:
        """Register the schemas of a topic, so that its records can be encoded.

        Raises `SerializationError` if the registry rejects one, and `DeliveryError` if it does not respond within
        `max_block_s`. Sends of handlers pass `without_time_limit`, so that an outage does not fail their records.
        """
        limit_s = None if without_time_limit else self._max_block_s
        for schema in self.get(topic, ()):
            await schema.register(limit_s)
