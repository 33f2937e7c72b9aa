"""What a subscription does about the name of its group before it joins: it takes over a former one, or refuses."""

import contextlib
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any

from redbroker.admin.reports import ReportRequest, catalog
from redbroker.admin.reports.namesakes import load_stream_topics
from redbroker.app.calls.shared_name import build_shared_name_error
from redbroker.app.handlers.reports import load_names
from redbroker.app.handlers.start.forgotten_rename import refuse_forgotten_rename
from redbroker.app.handlers.start.new_group import is_group_new, log_old_records
from redbroker.app.handlers.start.renamed_group import HIDDEN_NAME, OtherNames, load_other_names
from redbroker.app.handlers.start.rollback import Rollback
from redbroker.base.backoff import Backoff
from redbroker.base.errors import KafkaError
from redbroker.base.progress import DueStep

if TYPE_CHECKING:
    from redbroker.app.handlers.start.former_name import FormerName
    from redbroker.app.handlers.start.takeover import Takeover
    from redbroker.app.handlers.start.whole_history import WholeHistory
    from redbroker.app.handlers.subscription import Subscription
    from redbroker.base.types import TopicPartition
    from redbroker.client.clock import Clock
    from redbroker.client.connection import Connection
    from redbroker.client.consumer.consumer import Consumer

log = logging.getLogger(__name__)

RETRY_S = 0.1
RETRY_S_MAX = 1.0


class GroupStart:
    """Prepares one run of a subscription. Enter `prepare` first, and run `list_watches` within it."""

    def __init__(self, subscription: Subscription, connection: Connection, consumer: Consumer, clock: Clock) -> None:
        self._subscription = subscription
        self._connection = connection
        self._engine = connection.engine
        self._consumer = consumer
        assert consumer._label is not None
        self._label = consumer._label
        self._clock = clock
        self._former_name = None if subscription.formerly is None else self._make_former_name(subscription.formerly)
        self._rollback = Rollback(subscription, self._make_takeover)
        self.whole_history = self._make_whole_history() if subscription.options["whole_history"] else None
        self._linked_names: list[str] = []
        """The names whose work the group takes back, as after a rollback. `prepare` loads them."""
        self._running_lookup: DueStep | None = None
        """The step `join` while `prepare` waits for the answer to a lookup, with its last error."""

    @contextlib.asynccontextmanager
    async def prepare(self) -> AsyncIterator[None]:
        """Wait until the group may begin, and raise if it must not. It joins and leaves within the block.

        With `formerly=`, it first takes over the work of its old name. That name is then reserved: it cannot read the
        topic until the block ends.
        """
        former_name = self._former_name
        async with contextlib.nullcontext() if former_name is None else former_name.hold():
            is_reserved = former_name is not None and former_name.reservation.is_held
            names = await self._repeat_until_answered(self._load_other_names)
            self._subscription.set_earlier_groups(names.earlier, names.first, is_former_reserved=is_reserved)
            self._linked_names = names.linked  # their work is taken back later, as after the rollback of a rename
            await self._repeat_until_answered(self._refuse_shared_name)
            if not self._linked_names:  # these may have newer offsets for the group
                await self.require_history()
            await self._repeat_until_answered(self._check_if_new)
            yield

    async def require_history(self) -> None:
        """With `whole_history`, raise if records after the group's commits were deleted."""
        if self.whole_history is not None:
            await self._repeat_until_answered(self.whole_history.require)

    def list_watches(self) -> list[Coroutine[Any, Any, None]]:
        """Return the coroutines that run beside the handlers. One raises if the group must stop."""
        watches = [self._rollback.take_back(name) for name in self._linked_names]
        if self._former_name is not None:
            watches.append(self._former_name.reservation.watch())
        return watches

    def note_assigned(self, partitions: Iterable[TopicPartition]) -> None:
        """Note that the member has got these partitions. From its first one on, it takes back work of other names."""
        if any(partition.topic == self._subscription.topic.name for partition in partitions):
            self._rollback.begin()

    def list_due_steps(self) -> list[DueStep]:
        """Return the step `join` while the group waits for an answer. A wait for its former name is no stall."""
        if self._former_name is not None and self._former_name.error is not None:
            return [DueStep("join", partition=None, reason=self._former_name.error)]
        return [] if self._running_lookup is None else [self._running_lookup]

    def describe_wait(self) -> dict[str, str]:
        """Return the keys of `health` that say why the group has not begun, or none."""
        if self._former_name is None or self._former_name.waits_for is None:
            return {}
        return {"state": "waiting", "waits_for": self._former_name.waits_for}

    # --- inside --------------------------------------------------------------------------------------------------

    def _make_former_name(self, name: str) -> FormerName:
        """Return the part for the option `formerly`. It is imported only now, as `_make_takeover` explains."""
        from redbroker.app.handlers.start.former_name import FormerName

        return FormerName(self._make_takeover(name))

    def _make_whole_history(self) -> WholeHistory:
        """Return the part for the option `whole_history`. It is imported only now, as `_make_takeover` explains."""
        from redbroker.app.handlers.start.whole_history import WholeHistory

        return WholeHistory(self._connection, group=self._subscription.group, topic=self._subscription.topic.name)

    def _make_takeover(self, name: str) -> Takeover:
        """Return what gives the group the work of another name. Few groups need it, and it loads many modules."""
        from redbroker.app.handlers.start.takeover import Takeover

        return Takeover(
            self._connection,
            old=name,
            new=self._subscription.group,
            topic=self._subscription.topic.name,
            service=self._label.service,
        )

    async def _repeat_until_answered[Answer](self, look_up: Callable[[], Awaitable[Answer]]) -> Answer:
        """Repeat a lookup after each retriable error. Without Redis, the group could not join anyway.

        Meanwhile, `_running_lookup` shows the health check that the join is due, and the last error.
        """

        def should_repeat(error: KafkaError) -> bool:
            self._running_lookup = DueStep("join", partition=None, reason=error)
            return error.retriable

        self._running_lookup = DueStep("join", partition=None)
        answer = await Backoff(RETRY_S, RETRY_S_MAX).retry(look_up, should_repeat)
        self._running_lookup = None
        return answer

    async def _load_other_names(self) -> OtherNames:
        """Return the earlier names of the group, and the linked ones: those whose work it takes back after a rollback.

        A name with which this app reads the topic, too, keeps its work, so it is not among the linked ones.
        A linked name that is no earlier one is a newer one. Log that the group waits until that one has stopped.
        """
        subscription = self._subscription
        names = await load_other_names(self._engine, subscription)
        linked_names = [name for name in names.linked if name not in subscription.other_groups]
        for name in set(linked_names) - {HIDDEN_NAME, *names.earlier}:  # hidden: this login may not see the name
            log.info("Group %r was renamed to %r, and continues when that group has stopped.", subscription.group, name)
        return names._replace(linked=linked_names)

    async def _check_if_new(self) -> None:
        """If the group has no offsets in the topic, raise if it seems renamed, or log how many records it gets."""
        subscription = self._subscription
        topic = subscription.topic.name
        config = self._consumer.config
        # A group that skips the old records repeats nothing, and is often one of many: each process has its own. That
        # cannot be the purpose with the option `inbox`, which is there to handle each event only once.
        skips_old_records = config.auto_offset_reset in ("latest", "none")
        may_be_new_on_purpose = skips_old_records and subscription.options["inbox"] is None
        if may_be_new_on_purpose and subscription.formerly is None:
            return
        if not await is_group_new(self._engine, topic, subscription.group):
            return
        if not subscription.is_meant_as_new:
            await refuse_forgotten_rename(self._engine, subscription, self._label)
        self._connection._bookkeeping.add(partial(log_old_records, self._engine, topic, config, self._clock.now_ms()))

    async def _refuse_shared_name(self) -> None:
        """Raise INVALID_REQUEST if a running stream application reads the topic under the name of the group."""
        group = self._subscription.group
        topic = self._subscription.topic.name
        request = ReportRequest(group)
        if topic in await load_names(self._engine, catalog.GROUP_STREAM_TOPICS, load_stream_topics, request):
            raise build_shared_name_error(group, topic, "a stream application")
