"""The engines that `through.py` gives to the tests of the SDK."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from redbroker import Connection
from redbroker.app.wiring.engine import open_engine
from redbroker.base.background import TaskSet
from redbroker.base.backoff import Backoff
from redbroker.broker.dispatch import read_request, respond
from redbroker.broker.server import Server
from redbroker.broker.session import ANONYMOUS, Session
from redbroker.broker.state.connection_state import ConnectionState
from redbroker.cli.wiring import load_apis
from redbroker.client.remote.brokers import Brokers
from redbroker.client.remote.channel import Channel, CopyingProtocol
from redbroker.client.remote.engine import RemoteEngine
from redbroker.client.remote.target import Target
from redbroker.engine.lifetime import Lifetime
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.settings.config import DEFAULTS, Settings
from tests.support import apache_kafka
from tests.support.certificates import Authority
from tests.support.kafka_port import create_server
from tests.support.servers import free_port
from tests.support.tokens import Issuer
from tests.support.tools import fetched

load_apis()

PARTS = ("topics", "log", "groups", "offsets", "transactions")


def redirect(patch: pytest.MonkeyPatch, valkey: Any, kafka: str | None) -> None:
    """Open the connections to `valkey` through a worker, or to the Apache Kafka at this address."""
    enter = Connection.__aenter__
    connect = Channel.open

    async def entered(self: Connection) -> Connection:
        if (
            self._engine is not None
            or self.api != "sdk"
            or self.settings.storage_url not in (valkey.url, valkey.unix_url)
        ):
            return await enter(self)
        context = (
            on_kafka(kafka, self.settings, self.client_id) if kafka else through_worker(self.settings, self.client_id)
        )
        self._engine = await context.__aenter__()
        self._context = context
        return self

    async def connected(host: str, port: int, tls: Any, client_id: str) -> Channel:
        return tls(Channel(client_id)).channel if callable(tls) else await connect(host, port, tls, client_id)

    patch.setattr(Connection, "__aenter__", entered)
    patch.setattr(Channel, "open", connected)
    patch.setattr(logging.getLogger("redbroker.audit"), "disabled", True)  # tests read the log of the SDK
    patch.setattr(
        "redbroker.features.jobs.app.runner.require_redis", lambda engine: engine
    )  # only tests ask if all is settled
    if kafka:
        with contextlib.closing(asyncio.new_event_loop()) as loop:
            loop.run_until_complete(empty(kafka))


# --- a worker -----------------------------------------------------------------------------------------------------


class Loopback:
    """The transport of a channel. It gives each request to the dispatch of a worker, as one of `principal`."""

    def __init__(self, server: Server, tasks: TaskSet, channel: Channel, principal: str = ANONYMOUS) -> None:
        self._server = server
        self._principal = principal
        self.channel = channel
        self._frames = asyncio.Queue[bytes]()
        self._serving = tasks.start(self._serve())
        self.write = self._frames.put_nowait
        self.abort = self._serving.cancel
        self.is_closing = self._serving.done
        channel.connection_made(self)

    async def _serve(self) -> None:
        session = Session("127.0.0.1", self._principal)
        state = ConnectionState()
        try:
            while True:
                request = read_request((await self._frames.get())[4:], self._server.broker.extensions.apis)
                CopyingProtocol(self.channel).data_received(
                    b"".join(await respond(request, self._server.broker, session, state))
                )
        finally:
            self.channel.connection_lost(None)


@contextlib.asynccontextmanager
async def through_worker(settings: Settings, client_id: str) -> AsyncIterator[RemoteEngine]:
    async with open_engine(settings) as engine, Lifetime() as lifetime:
        port = free_port()
        tasks = TaskSet()
        lifetime.at_end(tasks.stop)
        await engine.workers.register("127.0.0.1", port)
        target = Target.from_url(Settings(storage_url=f"kafka://127.0.0.1:{port}"), client_id)
        target = target._replace(tls=partial(Loopback, create_server(engine, settings), tasks))  # for `connected`
        async with RemoteEngine.open(settings, Brokers(target, only_one=True)) as remote:
            for own, whole in [(remote, engine), *((getattr(remote, name), getattr(engine, name)) for name in PARTS)]:
                own.__class__ = type("Lent", (type(own),), {"__getattr__": staticmethod(partial(getattr, whole))})
            for name in ("create", "delete", "grow"):
                setattr(remote.topics, name, partial(_known_at_once, remote, getattr(engine.topics, name)))
            remote._parts[JobParts] = engine.part(JobParts)
            yield remote


async def _known_at_once(remote: RemoteEngine, change: Any, *arguments: Any, **more: Any) -> Any:
    result = await change(*arguments, **more)
    await remote.topics.reload()
    return result


# --- Apache Kafka -------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def running_kafka(folder: Path) -> Iterator[str]:
    """Its groups react as fast as the tests expect, and it has RedBroker's default of partitions."""
    properties = {
        "listener.security.protocol.map": "SSL:PLAINTEXT,MUTUAL:SSL,SASL_PLAINTEXT:SASL_PLAINTEXT,SASL_SSL:SASL_SSL,"
        "CONTROLLER:SASL_PLAINTEXT",
        "num.partitions": str(Settings().num_partitions),
        "group.consumer.min.heartbeat.interval.ms": "100",
        "group.consumer.heartbeat.interval.ms": "200",
        "group.consumer.assignment.interval.ms": "0",
        "transaction.abort.timed.out.transaction.cleanup.interval.ms": "100",
        "share.coordinator.state.topic.replication.factor": "1",
        "share.coordinator.state.topic.min.isr": "1",
        "share.coordinator.state.topic.num.partitions": "1",
        "log.initial.task.delay.ms": "3600000",  # the records of tests are from 1970
        "log.roll.ms": str(2**62),
    }
    jars = fetched(apache_kafka.jars(), "Java and Maven")
    with Issuer() as issuer, apache_kafka.ApacheKafka(jars, Authority(folder), issuer, **properties) as kafka:
        asyncio.run(warm_up(kafka.addresses["ssl"]))
        yield kafka.addresses["ssl"]


@contextlib.asynccontextmanager
async def on_kafka(address: str, settings: Settings, client_id: str = "tests") -> AsyncIterator[RemoteEngine]:
    async def append(entries: Any, **options: Any) -> Any:
        for _ in range(100):
            results = await asyncio.gather(*(remote.log.appends.submit(entry, **options) for entry in entries))
            if not any(getattr(each, "retriable", False) for each in results):
                break
            await asyncio.sleep(0.05)
        return results

    async def delete(*names: str) -> None:
        await remote.topics.reload()  # a topic that it does not know yet would seem deleted too early
        await remote.brokers.ask("delete_topics", topics=[{"name": name} for name in names], timeout_ms=10_000)
        while remote.topics.all().keys() & names:
            await asyncio.sleep(0.02)
            await remote.topics.reload()

    async def grow(name: str, count: int) -> Any:
        await remote.brokers.ask(
            "create_partitions", topics=[{"name": name, "count": count, "assignments": None}], timeout_ms=10_000
        )
        while remote.topics.all()[name].partitions < count:
            await remote.topics.reload()
        return remote.topics.get(name)

    async def create_as_set(name: str) -> Any:
        """Tests choose the defaults of the cluster by their settings."""
        return await remote.topics.ensure(
            name, settings.num_partitions, {"max.message.bytes": settings.message_bytes_max}
        )

    settings = settings.model_copy(update={"storage_url": f"kafka://{address}", "storage_timeout_ms": 30_000})
    async with RemoteEngine.of_url(settings, client_id) as remote:
        remote.topics.create = remote.topics.ensure
        remote.topics.delete = delete
        remote.log.append = append
        remote.topics.grow = grow
        if settings.auto_create_topics and any(
            getattr(settings, each) != DEFAULTS[each] for each in ("num_partitions", "message_bytes_max")
        ):
            remote.topics.auto_create = create_as_set
        yield remote


async def warm_up(address: str) -> None:
    """Kafka creates the topics of its coordinators at their first use."""
    async with on_kafka(address, Settings()) as remote:
        for call in (
            partial(remote.offsets.fetch, "first"),
            partial(remote.transactions.init_producer, "first", 1_000),
        ):
            await Backoff(0.2).retry(call, within_s=60)


async def empty(address: str) -> None:
    """Abort all transactions, and delete all groups and topics."""
    async with on_kafka(address, Settings()) as remote:
        for each in (await remote.brokers.ask("list_transactions", state_filters=["Ongoing"])).transaction_states:
            await remote.transactions.init_producer(each.transactional_id, 1_000)
        names = [each.name for each in await remote.groups.list()]
        for group in (await remote.brokers.ask("consumer_group_describe", group_ids=names)).groups:
            members = [{"member_id": each.member_id, "group_instance_id": each.instance_id} for each in group.members]
            await remote.brokers.ask("leave_group", group_id=group.group_id, members=members)
        await remote.brokers.ask("delete_groups", groups_names=names)
        await remote.topics.reload()
        await remote.topics.delete(*remote.topics.all())
