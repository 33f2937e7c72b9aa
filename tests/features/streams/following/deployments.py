"""Deploys one version of an app after the other on the same storage in memory, and describes the cases that do so."""

import contextlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import Any, NamedTuple

import orjson

from redbroker import RedBroker
from redbroker.admin import topics as admin
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.partitions import add_partitions
from redbroker.admin.positions import Position
from redbroker.app.testing.app_test import AppTest
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.advice import Advice, forget_reminders
from redbroker.features.streams.admin.duplicates import reset_without_duplicates

HOUR_MS = 3_600_000


class Send(NamedTuple):
    """One record. `second` counts from the start of its round, which is an hour before the clock."""

    topic: str
    key: str | bytes
    value: Any
    second: float = 0
    partition: int | None = None


class Wait(NamedTuple):
    """The clock moves on."""

    seconds: float


Step = Send | Wait | Callable[["Deployments"], Any]
Program = Callable[[RedBroker, bool], Sequence[Step]]
"""Declares an app, and returns what happens to it in one round. The bool says whether the advice is followed."""


@dataclass
class Case:
    """A program that gets some advice, and what it gives after following it.

    advice    the warning, or a part of the message with which the start is refused
    results   the values that come to the topic `out` after the fix, in any order
    earlier   the version that has run before, for one round
    settings  those of the app after the fix
    command   the part of the fix that is no change of the program. It gets the warning
    notices   warnings without a fix that the first start after the fix may log, since the program has changed
    is_rolling  whether the earlier version still runs at the refused start
    skips_reset  whether the advice names a reset only for other programs
    """

    program: Program
    advice: Advice | str
    results: Sequence[Any]
    _: KW_ONLY
    earlier: Callable[[RedBroker], Sequence[Step]] | None = None
    settings: Mapping[str, Any] = field(default_factory=dict)
    command: Callable[[Deployments, str], Any] | None = None
    notices: Sequence[Advice] = ()
    is_rolling: bool = False
    skips_reset: bool = False


CASES: list[Case] = []


def follows(advice: Advice | str, results: Sequence[Any], **options: Any) -> Callable[[Program], Program]:
    """Return a decorator that adds a program to `CASES`."""

    def add(program: Program) -> Program:
        CASES.append(Case(program, advice, results, **options))
        return program

    return add


def make_app(**settings: Any) -> RedBroker:
    return RedBroker(application_id="shop", num_partitions=1, **settings)


class Deployments(AppTest):
    """A test whose app can be stopped, and replaced by another one."""

    def __init__(self) -> None:
        self._producer = make_app()
        super().__init__([self._producer._host])
        self._running = contextlib.AsyncExitStack()

    async def __aexit__(self, *error: Any) -> None:
        await self.stop()
        await super().__aexit__(*error)

    @property
    def engine(self) -> Any:
        return self._connection.engine

    async def deploy(self, app: RedBroker, *, is_rolling: bool = False) -> None:
        """Start an app as a new process would. Unless it `is_rolling`, stop the running one first."""
        if not is_rolling:
            await self.stop()
        await self._start_app(app._host, self._connection, self._running)
        self._hosts.append(app._host)
        await self.settle()

    async def stop(self) -> None:
        await self._running.aclose()
        del self._hosts[1:]
        forget_reminders()

    async def run_round(self, steps: Sequence[Step]) -> None:
        """Move the clock to the next day, so that no record is late for earlier rounds, and take the steps."""
        await self.advance(24 * 3_600)
        self.round_ms = self.clock.now_ms() // HOUR_MS * HOUR_MS - HOUR_MS
        for step in steps:
            if isinstance(step, Send):
                await self.send_step(step)
            elif isinstance(step, Wait):
                await self.advance(step.seconds)
            else:
                await step(self)

    async def send_step(self, step: Send) -> None:
        """Send a record. A value that is a function gets the record's time."""
        time_ms = self.round_ms + round(step.second * 1_000)
        value = step.value(time_ms) if callable(step.value) else step.value
        await self._producer.send_bytes(
            step.topic,
            None if value is None else orjson.dumps(value),
            key=step.key.encode() if isinstance(step.key, str) else step.key,
            partition=step.partition,
            timestamp_ms=time_ms,
        )
        await self.settle()

    async def read_raw(self, name: str) -> list[tuple[int, int, bytes | None]]:
        """Return the partition, offset and value of each record of a topic."""
        topic = self.engine.topics.get(name)
        records = []
        for partition in range(topic.partitions if topic else 0):
            records += await self._read_partition(topic, partition)
        return [(record.partition, record.offset, record.value) for record in records]

    async def reset(self, to: str = "start") -> None:
        """Do what `redbroker streams reset shop` does."""
        await self.stop()
        await reset_without_duplicates(OverRedis(self.engine, ADMIN_EXTENSIONS), "shop", Position(to))  # type: ignore[arg-type]
        for key in self._server.command("KEYS", "*{s:shop:*"):  # a reset scans for them, which needs a real server
            self._server.command("DEL", key)

    async def run_topic_command(self, warning: str) -> None:
        """Do what the command `redbroker topic …` at the end of a warning does."""
        command, topic, *options = warning.rpartition("redbroker topic ")[2].split()
        values = options[1::2]
        if command == "add-partitions":
            await add_partitions(OverRedis(self.engine, ADMIN_EXTENSIONS), topic, int(values[0]), dry_run=False)
        else:
            configs = dict(value.split("=") for value in values)
            await admin.alter_configs(OverRedis(self.engine, ADMIN_EXTENSIONS), topic, configs, [])
