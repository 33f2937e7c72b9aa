"""What a later version has added to stored values is still there after ordinary changes by this one."""

from typing import Any

from redbroker.app.wiring.engine import open_engine
from redbroker.base.later_fields import extract_unknown_fields
from redbroker.engine import Engine
from redbroker.engine.rules.assignors import NO_PARTITIONS
from redbroker.engine.rules.classic_group import Leave, LeaveGroup
from redbroker.engine.rules.consumer_group import ConsumerHeartbeat
from redbroker.engine.rules.share_group import ShareHeartbeat
from redbroker.engine.shares.delayed import new_id
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.features.jobs.storage.schedules import Schedule
from redbroker.settings.config import Settings
from tests.engine.shares.members import Member as ShareMember
from tests.support.later_version import lost_in, update
from tests.support.members import Member, enter_together
from tests.support.servers import Server
from tests.support.transactions import TransactionalProducer
from tests.support.worker import a_batch

SETTINGS: dict[str, Any] = {"group_initial_rebalance_delay_ms": 20, "group_share_auto_offset_reset": "earliest"}


def test_later_fields_are_those_with_unknown_names() -> None:
    assert extract_unknown_fields({"a": 1, "b": 2, "c": None}, {"a", "d"}) == {"b": 2, "c": None}
    assert extract_unknown_fields({"a": 1}, {"a", "d"}) == {}


class Usage:
    """Ordinary changes of everything that is stored."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self.classic = [Member(engine.groups, "classic", name, instance_id=name) for name in ("a", "b")]
        self.producer = TransactionalProducer(engine)

    async def begin(self) -> None:
        """Create groups, a transaction, a schedule and a queue."""
        engine = self.engine
        self.orders, self.jobs = await engine.topics.create("orders", 2), await engine.topics.create("jobs", 1)
        await enter_together(*self.classic)
        for name in ("a", "b"):
            await engine.groups.handle("consumer", ConsumerHeartbeat(name, 0, topics=("orders",), owned=NO_PARTITIONS))
            await engine.groups.handle("share", ShareHeartbeat(name, 0, topics=("jobs",)))
        await self.producer.begin()
        await self.producer.write(self.orders)
        schedule = Schedule("every 1 h", 1 << 41, a_batch())
        assert await engine.part(JobParts).schedules.store(self.jobs, "report", schedule)
        await engine.delayed.add(self.jobs, 0, "workers", a_batch(b"7"), 1, id=new_id(), unique="one")
        self.worker = ShareMember(engine, self.jobs)
        assert await self.worker.next()

    async def go_on(self) -> None:
        """Change each of these."""
        engine = self.engine
        await self.producer.write(self.orders, 1)
        await self.producer.end()
        await self.producer.begin(timeout_ms=50_000)
        await engine.groups.handle("classic", LeaveGroup((Leave("", "b"),)))
        again = Member(engine.groups, "classic", "again", instance_id="a")
        await again.enter()
        left = ConsumerHeartbeat("b", -1)
        await engine.groups.handle("consumer", left)
        await engine.groups.handle("consumer", ConsumerHeartbeat("a", 0, topics=("jobs",), owned=NO_PARTITIONS))
        await engine.groups.handle("share", ShareHeartbeat("b", -1))
        await engine.groups.handle("share", ShareHeartbeat("a", 0, topics=("orders",)))
        await self.worker.say("accept", 0)
        await engine.delayed.add(self.jobs, 0, "workers", a_batch(b"7"), 1, id=new_id(), unique="two")
        assert await self.worker.next()
        await engine.topics.grow("orders", 3)


async def test_this_version_keeps_what_a_later_one_has_added(valkey: Server) -> None:
    async with open_engine(Settings(storage_url=valkey.url, **SETTINGS)) as engine:
        usage = Usage(engine)
        await usage.begin()
        before = update(valkey)
        await usage.go_on()
        assert await engine.transactions.refresh_list() == {"shop": 50_000}
    assert not lost_in(valkey, before)
