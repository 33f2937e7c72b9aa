"""A foreign-key join equals the relational query, in whatever order its messages arrive.

The tasks are real, and the test delivers their messages. Only messages about the same foreign key keep their order, as
if each foreign key had a partition of its own.
"""

from collections import Counter, defaultdict, deque
from random import Random
from typing import Any

import pytest

from redbroker import RedBroker
from redbroker.app.wiring.engine import open_in_memory
from redbroker.base.types import ConsumerRecord
from redbroker.client.values.serdes import JSON, TEXT
from redbroker.engine import Engine
from redbroker.features.streams.run.operators.foreign_key import FOREIGN_KEY_HEADER
from tests.features.streams.kafka.driver import Driver
from tests.features.streams.run.tasks.test_task_model import SETTINGS
from tests.support.repetitions import quick_and_long

pytestmark = pytest.mark.slow


SHAPES = ["two tables", "stored", "mapped", "itself", "grouped", "stored and grouped"]


class Network(Driver):
    """Keeps the records of internal topics in queues, until the test delivers them."""

    def __init__(self, engine: Engine, app: RedBroker, flow: Any) -> None:
        super().__init__(engine, app, flow)
        self.queues: defaultdict[tuple[str, bytes | None], deque[ConsumerRecord]] = defaultdict(deque)

    async def write(self, topic: str, key: str, value: int | None) -> None:
        await self._receive(self._record(topic, TEXT.encode(key), JSON.encode(value), 0))

    async def deliver(self, random: Random, kind: str = "") -> bool:
        """Deliver the first record of any queue whose topic has `kind` in its name. Return False if all are empty."""
        queues = [queue for (topic, _), queue in self.queues.items() if queue and kind in topic]
        if queues:
            await self._receive(random.choice(queues).popleft())
        return bool(queues)

    async def _receive(self, record: ConsumerRecord) -> None:
        await self._process(record.topic, [record])
        while self._internal:
            sent = self._internal.popleft()
            # A response is caused by a subscription or by a change of a row. Both have the foreign key as their key.
            self.queues[sent.topic, record.key if "response" in sent.topic else sent.key].append(sent)

    def get_rows(self) -> dict[str, Any]:
        latest = {key: value for key, value, _ in self._found}
        return {key: value for key, value in latest.items() if value}


def refer(value: int) -> str | None:
    return [None, "x", "y"][value % 3]


def build_join(app: RedBroker, shape: str, how: Any) -> Any:
    left = app.table("left")
    right = left if shape == "itself" else app.table("right")
    if shape == "mapped":
        left = left.map(lambda value: value + 1)
    store = "joined" if "stored" in shape else None
    joined = left.join(right, lambda row, other: f"{row}+{other}", on=refer, how=how, store=store)
    return joined.group_by(lambda both: both).count() if "grouped" in shape else joined


def query(tables: dict[str, dict[str, int | None]], shape: str, how: str) -> dict[str, Any]:
    right = tables["left" if shape == "itself" else "right"]
    rows = {}
    for key, stored in tables["left"].items():
        if stored is None:
            continue
        row = stored + 1 if shape == "mapped" else stored
        other = right.get(refer(row) or "")
        if other is not None or how == "left":
            rows[key] = f"{row}+{other}"
    return Counter(rows.values()) if "grouped" in shape else rows


@pytest.mark.parametrize("how", ["inner", "left"])
@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("rounds", quick_and_long(120, 4_000))
async def test_any_order_of_messages_ends_at_the_result_of_the_query(shape: str, how: str, rounds: int) -> None:
    random = Random(f"{shape} {how}")
    app = RedBroker(application_id="app")
    tables: dict[str, dict[str, int | None]] = {"left": {}, "right": {}}
    async with open_in_memory(SETTINGS, lambda: 0) as engine:
        network = Network(engine, app, build_join(app, shape, how))
        await network.start()
        for number in range(rounds):
            for _ in range(random.randint(2, 6)):
                topic = "left" if shape == "itself" or random.random() < 0.7 else "right"
                key = random.choice("xxxy" if topic == "left" else "xy")
                value = None if random.random() < 0.3 else random.randrange(5)
                tables[topic][key] = value
                await network.write(topic, key, value)
                while random.random() < 0.4:
                    await network.deliver(random)
            while await network.deliver(random):
                pass
            assert network.get_rows() == query(tables, shape, how), number


RACES: dict[str, list[Any]] = {
    "the row changes while its partner is deleted": [("right", 7), ("left", 1), "", ("right", None), ("left", 4)],
    "the row comes back with the same value": [
        ("right", 7),
        ("left", 1),
        ("left", None),
        "subscription",
        ("right", None),
        ("left", 1),
    ],
    "the row comes back with a missing partner": [("right", 7), ("left", 1), "", ("left", None), ("left", 2)],
}
"""Changes of the key `x`. A string delivers the messages of the topics that have it in their name."""


@pytest.mark.parametrize("race", RACES)
async def test_a_row_without_a_partner_is_removed(app: RedBroker, engine: Engine, race: str) -> None:
    network = Network(engine, app, build_join(app, "two tables", "inner"))
    await network.start()
    for step in [*RACES[race], ""]:
        if isinstance(step, str):
            while await network.deliver(Random(0), kind=step):
                pass
        else:
            topic, value = step
            await network.write(topic, "x", value)
    assert network.get_rows() == {}


async def test_a_row_that_never_has_a_partner_gets_no_tombstone_when_it_changes(app: RedBroker) -> None:
    build_join(app, "two tables", "inner").to("out")
    async with app.test() as t:
        for value in (0, 1, 4):
            await t.send("left", value, key="x")
        assert await t.sent("out") == []


@pytest.mark.parametrize("how", ["inner", "left"])
async def test_results_do_not_have_the_header_of_empty_responses(app: RedBroker, how: str) -> None:
    headers: list[Any] = []
    build_join(app, "two tables", how).to_stream().process(lambda _, ctx: headers.append(dict(ctx.headers)))
    async with app.test() as t:
        for topic, value in [("right", 7), ("left", 1), ("right", None), ("left", 2)]:
            await t.send(topic, value, key="x")
    assert len(headers) == 3
    assert not any(FOREIGN_KEY_HEADER in names for names in headers)
