"""All that the app knows of its queues and its streams. An app that declares none never imports their code.

    RedBroker.queue, RedBroker.stream ─► a `Feature` in `Declarations` ─► a `Part` for each run ─► its runners

`declarations.py` and `part.py` in `features/jobs/app` and in `features/streams/app` implement these classes.
"""

import contextlib
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from redbroker.app.calls.runner import Runner
    from redbroker.app.topics.declared import QueueReader
    from redbroker.engine.reports.service_reports import Flow

WaitForStorage = Callable[[Callable[[], Awaitable[Any]]], Awaitable[Any]]
"""Runs a step of the start, and repeats it while Redis is away."""


class Part:
    """What a feature does in one run of an app. The methods are in the order of a start, and here they do nothing."""

    def check_storage(self) -> None:
        """Raise `SettingsError` if the feature cannot work with this kind of storage."""

    def import_runners(self) -> None:
        """Import what the runners need. It is called before the first connection and its timeouts."""

    def list_reads(self) -> list[Flow]:
        """Return what the runners will read, if that is known before they exist."""
        return []

    def forked(self) -> contextlib.AbstractAsyncContextManager[None]:
        """Return a context manager within which the child processes exist that are forked before the start."""
        return contextlib.nullcontext()

    async def before_topics(self) -> None:
        """Create the declared topics that need more care than the app takes."""

    async def after_topics(self, *, only_sends: bool) -> None:
        """Create what the feature needs in the storage beside the declared topics."""

    async def begin(self, wait_for: WaitForStorage) -> None:
        """Store what the declarations say about the work. A process that only sends leaves this out."""

    async def after_hooks(self) -> None:
        """Check what needs both the storage and the `around_process` hooks. It is called only if hooks have run."""

    def check_types(self) -> None:
        """Check the types of the topics that the runners read: see `TypedTopic.check_types`."""

    def list_runner_factories(self) -> list[Callable[[], Runner]]:
        """Return a function for each runner that creates it, at the start and for each restart."""
        return []

    def list_background_work(self) -> list[tuple[Coroutine[Any, Any, None], str]]:
        """Return what runs beside the runners, each with the beginning of the log line for its failure."""
        return []

    def describe_waiting(self, waited_s: float) -> dict[str, Any]:
        """Return the entries of `app.health()` for the runners, which do not exist yet because Redis is away."""
        return {}

    async def after_runners(self) -> None:
        """End what the runners have left behind. They have stopped."""


class Feature(Protocol):
    """All queues of an app, or all its streams."""

    def create_part(self, instance: Any) -> Part:
        """Return the feature's part in the run of an `Instance`."""

    def add_to_api(self, document: Any) -> None:
        """Add its messages and operations to the `Document` for AsyncAPI."""


class Queues(Feature, Protocol):
    """The queues of an app."""

    def iterate_declarations(self) -> Iterator[Any]:
        """Yield a `Declaration` for what their jobs can have, and for what their functions accept."""


class Streams(Feature, Protocol):
    """The streams and tables of an app."""

    @property
    def node_count(self) -> int:
        """How many operations are declared."""

    def add_types(self, key_type: Any, value_type: Any) -> None:
        """Let stores and internal topics encode the types of a declared topic."""

    def has_source(self, topic: str) -> bool:
        """Return whether a stream or a table reads this topic."""

    def list_outer_topics(self) -> tuple[list[str], list[str]]:
        """Return the topics that streams read, and those that they write, without their internal topics."""


class QueueWorker(Protocol):
    """The part of `Worker` that the app uses."""

    @property
    def drain_s(self) -> float: ...


class DeclaredQueue(Protocol):
    """The part of `Queue` that the app and its sender use."""

    @property
    def options(self) -> QueueReader: ...
    @property
    def workers(self) -> Sequence[QueueWorker]: ...
    @property
    def schedules(self) -> Sequence[object]: ...
    @property
    def _job_functions(self) -> Sequence[object]: ...
    @property
    def _reply_types(self) -> Collection[object]: ...
    def result_type(self, function: str) -> Any: ...
    def _note_reply_type(self, function: str) -> None: ...
    def _decode_arguments(self, function: str, value: bytes) -> dict[str, Any] | None: ...
