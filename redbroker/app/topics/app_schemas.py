"""The schemas of the topics of an app, and their registry."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Protocol

from redbroker.settings.config import SettingsError

if TYPE_CHECKING:
    from redbroker.schemas.registry import Registry
    from redbroker.settings.config import Settings


class Registered(Protocol):
    """The part of `TopicSchema` that this module uses."""

    @property
    def problem(self) -> str: ...
    def connect(self, registry: Registry) -> None: ...
    async def register(self, within_s: float | None) -> None: ...


class AppSchemas(dict[str, Sequence[Registered]]):
    """By topic; most apps have none. `max_block_s`: how long a send outside of handlers waits for the registry."""

    def __init__(self, max_block_s: float) -> None:
        super().__init__()
        self._max_block_s = max_block_s
        self._started: tuple[Settings, bool] | None = None
        self._registry: Registry | None = None
        self.first = self  # of the first app of a test: all its apps have one registry

    def add(self, topic: str, schemas: Sequence[Registered]) -> None:
        """Add those of a topic, also while the app runs."""
        for each in schemas if self._started else ():
            each.connect(self.registry)
        if schemas:
            self[topic] = schemas

    def start(self, settings: Settings, *, under_test: bool) -> None:
        """The app starts. Nothing is requested yet."""
        self._started = (settings, under_test)
        self._registry = None
        for schemas in self.values():
            for each in schemas:
                each.connect(self.registry)

    @property
    def registry(self) -> Registry:
        """That of the started app. A test has one in memory: its own, unless the URL names one."""
        from redbroker.schemas.registry import Registry, mock_client

        if self.first is not self:
            return self.first.registry
        if self._registry is None:
            assert self._started is not None
            settings, under_test = self._started
            url = settings.schema_registry_url
            timeout_s = settings.schema_registry_timeout_ms / 1000
            is_mock = url is not None and url.startswith("mock://")
            if url is None and not under_test:
                raise SettingsError(
                    "A topic has a schema, so the app needs a schema registry. Fix: set REDBROKER_SCHEMA_REGISTRY_URL,"
                    ' or RedBroker(…, schema_registry_url="https://…").'
                )
            if url is None or (under_test and not is_mock):
                self._registry = Registry("mock://", timeout_s, mock_client())
            else:
                self._registry = Registry(url, timeout_s, mock_client(url) if is_mock else None)
        return self._registry

    def problems(self) -> dict[str, str]:
        """Why records wait for a schema, by topic."""
        return {topic: each.problem for topic, schemas in self.items() for each in schemas if each.problem}

    async def register(self, topic: str, *, patient: bool = False) -> None:
        """Wait until records for a topic can be encoded. `patient`: without a time limit, for results of handlers."""
        for each in self.get(topic, ()):
            await each.register(None if patient else self._max_block_s)
