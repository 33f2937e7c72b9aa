"""The role that looks after the data of all teams. Each worker has it; without workers, the elected process."""

import contextlib
from functools import cached_property, partial
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError
from redbroker.base.periodic import repeat
from redbroker.base.retry_topics import DEAD_LETTER_RETENTION_MS, USUAL_DEAD_LETTER_TOPIC
from redbroker.engine.janitor.cache_sweeper import CacheSweeper
from redbroker.engine.janitor.janitor import Janitor
from redbroker.engine.keys import MetaKeys

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.janitor.owed import OwedRecords
    from redbroker.engine.janitor.unread import UnreadCounter
    from redbroker.engine.lifetime import Task
    from redbroker.engine.metadata.topic import Topic

GROUPS_CHECK_S = 30.0
SHORT_MEMORY_CHECK_S = 1.0
LIMITED_MEMORY_CHECK_S = 5.0
UNLIMITED_MEMORY_CHECK_S = 15.0


class Maintaining:
    """The parts of this role. Building them sends nothing to Redis, and starts no task."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.janitor = Janitor(
            storage=engine.storage,
            log=engine.log,
            topics=engine.topics,
            workers=engine.workers,
            settings=engine.settings,
            pressure=engine.pressure,
            open_counter=self._open_unread_counter,
            open_owed=self._open_owed_records,
            get_queue_cleaner=partial(engine.extensions.get_queue_cleaner, engine),
            create_bucket_retention=partial(engine.extensions.create_bucket_retention, engine),
        )

    def list_tasks(self) -> list[Task]:
        """Return the periodic tasks. A mere sender does not compact here: see `Candidate`."""
        return [
            self.janitor.trim_regularly,
            self.janitor.trim_by_size_regularly,
            self.janitor.compact_regularly if self._engine.reads else self._watch_memory,
            self._engine.expiry.run,
            self._watch_groups,
        ]

    @cached_property
    def cache_sweeper(self) -> CacheSweeper:
        """The sweeper of the engine's caches. Only a worker runs it."""
        engine = self._engine
        sweeper = CacheSweeper(engine.storage, engine.topics)
        sweeper.add(
            engine.log.partitions.forget_deleted, engine.reading.held_up.forget_deleted, engine.workers.forget_deleted
        )
        return sweeper

    async def _watch_memory(self) -> None:
        """Check the memory also while this sender is idle, because retention must hurry when it is short."""
        await repeat("The check of the memory", self._engine.pressure.check, self._choose_memory_check_s)

    def _choose_memory_check_s(self) -> float:
        pressure = self._engine.pressure
        if pressure.is_memory_short:
            return SHORT_MEMORY_CHECK_S
        has_maxmemory = bool(pressure.shares)
        return LIMITED_MEMORY_CHECK_S if has_maxmemory else UNLIMITED_MEMORY_CHECK_S

    async def _watch_groups(self) -> None:
        """Remove the dead members of all groups. Members watch each other, but the last one leaves no watcher."""
        await repeat("The check of all groups", self._check_groups, GROUPS_CHECK_S)

    async def _check_groups(self) -> None:
        engine = self._engine
        if engine.workers.live():  # they coordinate all groups
            return
        if await self._has_groups():
            await engine.reading.group_maintenance.check_unwatched(self.janitor.on_error)

    async def _open_unread_counter(self) -> UnreadCounter | None:
        """Return a counter of the unread records that retention deletes, or None if there can be none."""
        return self._engine.reading.build_unread_counter() if await self._may_have_open_work() else None

    async def _open_owed_records(self) -> OwedRecords | None:
        """Return what finds the records that retention must keep, or None if there can be none."""
        return self._engine.reading.build_owed_records() if await self._may_have_open_work() else None

    async def _may_have_open_work(self) -> bool:
        """Return False without groups and dead-letter topics. Then a sender need not build the parts for groups."""
        with contextlib.suppress(KafkaError):  # the caller meets the error again, and reports it
            # Dead letters can outlast the last group.
            return await self._has_groups() or any(map(seems_dead_letter_topic, self._engine.topics.all().values()))
        return True

    async def _has_groups(self) -> bool:
        """Return whether any group exists. Otherwise a sender need not build the parts for groups."""
        key = MetaKeys(self._engine.settings.key_prefix).groups
        return bool(await self._engine.storage.call(key, "HLEN", key))


def seems_dead_letter_topic(topic: Topic) -> bool:
    """Return whether a topic has the usual name of a dead-letter topic, or the retention that apps give one."""
    has_their_retention = topic.configs.get("retention.ms") == str(DEAD_LETTER_RETENTION_MS)
    return has_their_retention or USUAL_DEAD_LETTER_TOPIC.search(topic.name) is not None
