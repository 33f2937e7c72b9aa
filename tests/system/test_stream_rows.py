"""Which row an event gets: drawn stories of a shop, against a dict that is changed and read in the order of sending.

Each story runs live, with deployments in between, and as a replay on a later day.
"""

import asyncio
import itertools
from contextlib import nullcontext
from datetime import UTC, datetime
from operator import itemgetter
from random import Random
from typing import Any, NamedTuple

import orjson
import pytest

from redbroker import Producer, RedBroker
from tests.features.streams.results.reading import run_on_virtual_time
from tests.features.streams.results.verdict import collect_warnings
from tests.support.command import own_process
from tests.support.servers import Server
from tests.support.streams import until_settled

pytestmark = pytest.mark.slow

START = datetime(2026, 3, 2, 12, tzinfo=UTC)
START_MS = int(START.timestamp() * 1000)
MINUTE = 60_000
HOUR = 60 * MINUTE
DAY = 24 * HOUR
KEYS = [f"p{number}" for number in range(6)]
SHAPES = ["direct", "new key", "two new keys", "repartitioned table", "both repartitioned", "timers"]


class Sent(NamedTuple):
    topic: str
    key: str
    value: Any
    timestamp_ms: int


class Story:
    """Products are loaded, old sales are imported, and then the tills go live. Products change all the time.

    chapters   the records, in the order of sending
    expected   the product that each sale must get, by its id
    """

    def __init__(self, seed: int, *, has_timestamp: bool) -> None:
        random = Random(seed)
        self._random = random
        self._has_timestamp = has_timestamp
        self._products: dict[str, int | None] = {}
        self.clock_ms = START_MS
        self.chapters: list[list[Sent]] = [[]]
        self.expected: dict[int, int | None] = {}
        for key in KEYS[:4]:
            self._change(key, 0)
        self.clock_ms += random.choice([0, 50 * MINUTE, 2 * HOUR, 30 * DAY])
        self._edit()
        old_ms = START_MS - random.choice([2 * DAY, 300 * DAY])
        for kind in ["import"] * 3 + ["live"] * 3:
            self.chapters.append([])
            for number in range(random.randint(2, 6)):
                # Without `timestamp=`, no record says whether a change came before or after an imported sale.
                if has_timestamp or (kind == "live" and number):
                    self._edit()
                self.clock_ms += 2_000
                old_ms += MINUTE
                delay_ms = random.choice([0, 1_500]) if has_timestamp else 0
                self._sell(old_ms if kind == "import" else self.clock_ms - delay_ms)

    def _edit(self) -> None:
        for _ in range(self._random.randrange(3)):
            self.clock_ms += self._random.choice([2_000, MINUTE])
            self._change(self._random.choice(KEYS), self._random.choice([None, self.clock_ms, self.clock_ms]))

    def _change(self, key: str, product: int | None) -> None:
        self._products[key] = product
        self.chapters[-1].append(Sent("products", key, product, self.clock_ms))

    def _sell(self, time_ms: int) -> None:
        key = self._random.choice(KEYS)
        if self._has_timestamp and self._random.random() < 0.3:
            self._change(key, self.clock_ms)  # after the sale has happened, and before it is sent
        sale = {"id": len(self.expected), "product": key, "ms": time_ms}
        self.expected[sale["id"]] = self._products.get(key)
        self.chapters[-1].append(Sent("sales", key, sale, self.clock_ms if self._has_timestamp else time_ms))


def declare(app: RedBroker, shape: str, *, has_timestamp: bool) -> dict[int, Any]:
    """Declare the join, and return the dict that gets its results."""
    sales = app.stream("sales", timestamp=itemgetter("ms") if has_timestamp else None, partitions=2)
    if shape == "two new keys":
        sales = sales.select_key(lambda sale: str(sale["id"])).repartition()
    if shape in ("new key", "two new keys", "both repartitioned"):
        sales = sales.select_key(lambda sale: sale["product"])
    if "repartitioned" in shape:
        products = app.stream("products", partitions=2).repartition().to_table()
    else:
        products = app.table("products", partitions=2)
    found: dict[int, Any] = {}
    joined = sales.join(products, lambda sale, product: [sale["id"], product], how="left")
    joined.peek(lambda pair: found.update([pair])).to("joined")
    if shape == "timers":  # such a task takes the records of one topic at a time
        sales.join(sales.to_table(ttl="1000d"), lambda sale, last: last)
    return found


def encode(value: Any) -> bytes | None:
    return None if value is None else orjson.dumps(value)


async def run_story(story: Story, shape: str, pace: str, *, has_timestamp: bool) -> dict[int, Any]:
    app = RedBroker(application_id="shop")
    found = declare(app, shape, has_timestamp=has_timestamp)
    async with app.test(start=START) as t:
        async with t.backlog() if pace == "replay" else nullcontext():
            for chapter in story.chapters:
                async with t.backlog() if pace == "deployments" else nullcontext():
                    for topic, key, value, timestamp_ms in chapter:
                        t.clock.advance(max(0, timestamp_ms - t.clock.now_ms()) / 1000)
                        await t.send(topic, value, key=key, timestamp_ms=timestamp_ms)
            await t.advance("1d")
        for record in await t.records("joined"):
            assert not record.headers
    return found


# Without `timestamp=`, a replay needs the verdict of the first run: see the next tests.
@pytest.mark.parametrize(
    ("has_timestamp", "pace"), [*itertools.product([True, False], ["live", "deployments"]), (True, "replay")]
)
@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("count", [1, pytest.param(12, marks=pytest.mark.long)])
def test_a_sale_gets_the_product_from_when_it_was_sent(count: int, shape: str, has_timestamp: bool, pace: str) -> None:
    for number in range(count):
        seed = number * len(SHAPES) + SHAPES.index(shape)
        story = Story(seed, has_timestamp=has_timestamp)
        with collect_warnings() as warnings:
            found = run_on_virtual_time(run_story(story, shape, pace, has_timestamp=has_timestamp))
        assert found == story.expected, seed
        assert not warnings, seed


async def run_and_replay(
    url: str, chapters: list[list[Sent]], shape: str, *, has_timestamp: bool
) -> list[dict[int, Any]]:
    """Return the results of the first run, and those after a reset."""
    results = []
    for sent_chapters in chapters, [[]]:
        app = RedBroker(url, application_id="shop")
        results.append(declare(app, shape, has_timestamp=has_timestamp))
        async with app, Producer(url) as producer:
            for chapter in sent_chapters:
                for topic, key, value, timestamp_ms in chapter:
                    await producer.send(topic, encode(value), key=key.encode(), timestamp_ms=timestamp_ms)
                await until_settled(app)
        reset = await asyncio.to_thread(own_process, "streams", "reset", "shop", "--yes", f"--storage={url}")
        assert reset.code == 0, reset
    return results


@pytest.mark.parametrize("has_timestamp", [True, False])
@pytest.mark.parametrize("shape", ["direct", "both repartitioned"])
async def test_a_replay_after_a_reset_equals_the_first_run(valkey: Server, shape: str, has_timestamp: bool) -> None:
    story = Story(1, has_timestamp=has_timestamp)
    results = await run_and_replay(valkey.url, story.chapters, shape, has_timestamp=has_timestamp)
    assert results == [story.expected] * 2


@pytest.mark.parametrize("has_timestamp", [True, False])
async def test_a_live_sale_from_before_the_first_product_gets_none_in_a_replay(
    valkey: Server, has_timestamp: bool
) -> None:
    def sell(number: int, time_ms: int) -> list[Sent]:
        return [Sent("sales", "p0", {"id": number, "ms": time_ms}, time_ms)]

    chapters = [sell(0, START_MS - DAY), [Sent("products", "p0", 5, START_MS)], sell(1, START_MS + MINUTE)]
    results = await run_and_replay(valkey.url, chapters, "direct", has_timestamp=has_timestamp)
    assert results == [{0: None, 1: 5}] * 2
