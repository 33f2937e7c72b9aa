"""What the streams do in one run of their app: they prepare their topics, and have one runner."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from redbroker.app.declarations.features import Part
from redbroker.app.hosting.waiting_health import describe_joining_runner
from redbroker.client.consumer.config import ConsumerConfig
from redbroker.engine.interface import require_redis
from redbroker.engine.storage_url import is_kafka
from redbroker.features.streams.app.names import refuse_shared_name
from redbroker.features.streams.app.regrouping import check_groupings
from redbroker.features.streams.app.runner import StreamRunner
from redbroker.features.streams.app.topics import create_joined_topics, prepare
from redbroker.features.streams.declare.topology import Topology, find_plan
from redbroker.settings.config import SettingsError

if TYPE_CHECKING:
    from redbroker.app.calls.runner import Runner
    from redbroker.app.declarations.declarations import Declarations
    from redbroker.app.hosting.instance import Instance
    from redbroker.features.streams.state.description import Application

NO_STREAMS = (
    "The app has streams, which keep their state in Redis, but its URL begins with kafka://. Fix: use the URL of Redis,"
    " or move the streams into an app of their own."
)


class StreamsPart(Part):
    """The streams of one `Instance`. `Part` says when each method is called."""

    def __init__(self, instance: Instance, declared: Declarations, topology: Topology) -> None:
        self._instance = instance
        self._declared = declared
        self._topology = topology

    def check_storage(self) -> None:
        """Raise `SettingsError` for a `kafka://` URL."""
        if is_kafka(self._instance.connection.settings.storage_url) and not self._instance.under_test:
            raise SettingsError(NO_STREAMS)

    async def before_topics(self) -> None:
        """Create the missing topics of joins, which need equal numbers of partitions."""
        engine = require_redis(self._instance.connection.engine)
        await create_joined_topics(engine, self._topology, self._declared.topics)

    async def after_topics(self, *, only_sends: bool) -> None:
        """Prepare the internal topics and the stored description of the application."""
        engine = require_redis(self._instance.connection.engine)
        application_id = self._declared.application_id
        if not only_sends:
            await refuse_shared_name(engine, application_id, self._topology)
        awaits_hooks = bool(self._declared.hooks.process)
        await prepare(engine, application_id, self._topology, only_sends=only_sends, awaits_hooks=awaits_hooks)

    async def after_hooks(self) -> None:
        """Check the groupings, whose functions may use what a hook has loaded."""
        await check_groupings(require_redis(self._instance.connection.engine), find_plan(self._topology))

    def list_runner_factories(self) -> list[Callable[[], Runner]]:
        """Return the function that creates the runner of all streams."""
        return [self._create_runner]

    def describe_waiting(self, waited_s: float) -> dict[str, Any]:
        """Return the entry `streams` of `app.health()`."""
        return {"streams": _describe_streams(self._declared.application_id, waited_s)}

    def _create_runner(self) -> StreamRunner:
        instance = self._instance
        declared = self._declared
        return StreamRunner(
            plan=find_plan(self._topology),
            application_id=declared.application_id,
            service_name=instance.service_name,
            connection=instance.connection,
            clock=declared.sender.clock,
            config=declared.config,
            settings=instance.stream_defaults | declared.config.explicit_settings_for(ConsumerConfig),
            create_topics=self._recreate_topics,
            test_failures=instance.failures,
        )

    async def _recreate_topics(self) -> Application:
        """Create the missing topics while the streams run, and return their description as it is stored now."""
        await self._instance.create_topics()
        return self._topology.stored


def _describe_streams(application_id: str, waited_s: float) -> dict[str, Any]:
    return {
        "application": application_id,
        **describe_joining_runner(),
        "problem": None,
        "tasks": 0,
        "held_tasks": 0,
        "held_s": 0.0,
        "lag_records": 1,
        "lag_s": waited_s,
        "undelivered": 0,
        "commits": 0,
        "stream_time_ms": {},
        "operations": {},
        "stores": {},
    }
