"""Streams give the same records as Kafka Streams: for every input record, in the same order, with the same timestamps.

tests/features/streams/kafka/ contains what Kafka Streams puts out, and the topologies that run here.
"""

import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from functools import cache
from itertools import chain, groupby
from pathlib import Path
from typing import Any

import pytest

from redbroker import Connection, RedBroker
from redbroker.app.wiring.engine import open_engine, open_in_memory
from redbroker.engine import Engine
from redbroker.settings.config import Settings
from tests.features.streams.kafka.catalogue import CATALOGUE
from tests.features.streams.kafka.differences import adjusted, is_compared
from tests.features.streams.kafka.driver import Driver
from tests.support.repetitions import in_long, quick_and_long
from tests.support.servers import Server

pytestmark = pytest.mark.slow


FILES = sorted((Path(__file__).parents[1] / "kafka").glob("*.json"))
SETTINGS = Settings()
CONNECTION = Connection()  # to read the settings each time takes longer than a test
END_MS = 1_000_000
"""Later than all records."""
VERSIONED = re.compile(r"(stream-table join=\w+ right_history=\d+$|table-table|table-aggregate|foreign-key)").match
HAS_ALONE = re.compile("stream-stream.*(left|outer)").match


@cache
def recorded() -> tuple[dict[str, Any], dict[str, Any]]:
    """Inputs by scenario, and outputs by topology and scenario."""
    inputs: dict[str, Any] = {}
    outputs: dict[str, Any] = {}
    for path in FILES:
        content = json.loads(path.read_text())
        inputs |= content["inputs"]
        outputs |= content["outputs"]
    return inputs, outputs


settings = cache(lambda url: Settings(storage_url=url))

TOPOLOGIES = [
    name
    for name in recorded()[1]
    if name.split()[0] in CATALOGUE and is_compared(name) and ("_history" not in name or VERSIONED(name))
]
LATER_SEED = re.compile(r"(one|two|keyed)-[1-9]")
"""The random scenarios, except the first of each kind."""


def select_typical(topologies: Iterable[str]) -> list[str]:
    """Return one of all topologies that differ only in their numbers, their result, or the second join of a chain."""
    by_shape = {}
    for topology in topologies:
        shape = re.sub(r" (result|second|grace)=\w+|\d+", "", topology)
        by_shape[shape] = topology
    return list(by_shape.values())


TYPICAL = select_typical(TOPOLOGIES)
VARIANTS = [topology for topology in TOPOLOGIES if topology not in TYPICAL]


def build(engine: Engine, topology: str) -> Driver:
    kind, *words = topology.split()
    arguments = {name: int(value) if value.isdigit() else value for name, value in (word.split("=") for word in words)}
    app = RedBroker(CONNECTION, application_id="app")
    return Driver(engine, app, CATALOGUE[kind](app, **arguments))


def batches(records: Iterable[Any]) -> Iterator[tuple[str, list[Any]]]:
    """Join some records in a row that go to the same topic."""
    for (topic, _), together in groupby(enumerate(records), lambda each: (each[1][0], each[0] // 4)):
        yield topic, [record for _, (_, *record) in together]


def in_order(outputs: Iterable[Any]) -> list[str]:
    """The outputs of each key in their order."""
    return sorted(map(shown, outputs), key=lambda each: each.partition(": ")[0])


def shown(output: Any) -> str:
    key, value, time_ms = output
    return f"{list(key) if isinstance(key, tuple) else key}: {value}@{time_ms}"


def line(record: Any, outputs: Iterable[Any]) -> str:
    """One step, such as `input a x@3 -> a: 1@3`."""
    topic, key, value, time_ms = record
    return f"{topic} {key} {value}@{time_ms} -> {', '.join(map(shown, outputs))}"


def read(topology: str, scenario: str) -> tuple[list[Any], list[list[Any]]]:
    """The records of a scenario, and what each of them puts out."""
    inputs, outputs = recorded()
    return adjusted(topology, inputs[scenario], outputs[topology][scenario])


def check_joined(found: list[Any], expected: list[Any], is_chain: bool) -> None:
    """Compare the steps of joins that also put out records without a partner.

    These come as soon as their window has closed. In Kafka, some wait for later records, and if a partner comes
    meanwhile, although it is late, they never come. The second join of a chain waits for those of the first.
    """

    def parts(steps: list[Any]) -> tuple[list[list[str]], list[list[str]]]:
        lines = [list(map(shown, step)) for step in steps]
        return [[each for each in step if "null" not in each] for step in lines], [
            [each for each in step if "null" in each] for step in lines
        ]

    joined, alone = parts(found)
    wanted, wanted_alone = parts(expected)
    assert joined == wanted
    for number in range(len(expected) - 1 if is_chain else 0, len(expected)):
        assert not Counter(chain(*wanted_alone[: number + 1])) - Counter(chain(*alone[: number + 1])), number
    early = Counter(chain(*alone)) - Counter(chain(*wanted_alone))
    for number, step in enumerate(alone):
        for each in early.keys() & set(step):
            value = each.partition(": ")[2].partition("@")[0].replace("null", "").strip("+")
            assert value not in str(joined[:number]), f"{each} had a partner"


@pytest.mark.parametrize("all_seeds", quick_and_long(False, True))
@pytest.mark.parametrize("topology", TOPOLOGIES)
async def test_each_record_puts_out_the_same(topology: str, all_seeds: bool) -> None:
    scenarios = [name for name in recorded()[1][topology] if all_seeds or not LATER_SEED.fullmatch(name)]
    assert scenarios
    async with open_in_memory(SETTINGS, lambda: 0) as engine:
        driver = build(engine, topology)
        for scenario in scenarios:
            await driver.start(f"{topology} {scenario}")
            records, expected = read(topology, scenario)
            found = [await driver.send(topic, [record]) for topic, *record in records]
            if HAS_ALONE(topology):
                found.append(await driver.send("left", [("end", "end", END_MS)]))
                check_joined(found, [*expected, []], "chain" in topology)
            else:
                assert list(map(line, records, found)) == list(map(line, records, expected)), scenario


@pytest.mark.parametrize("topology", [*TYPICAL, *in_long(*VARIANTS)])
async def test_batches_and_restarts_change_nothing(valkey: Server, topology: str) -> None:
    """Tasks process several records at once, and others continue with their state in Redis."""
    records, expected = read(topology, list(recorded()[1][topology])[-1])
    found = []
    async with open_engine(settings(valkey.unix_url)) as engine:
        driver = build(engine, topology)
        for number, (topic, together) in enumerate(batches(records)):
            if number % 4 == 0:
                await driver.start("app")
            found += await driver.send(topic, together)
            if number % 4 == 3:
                await driver.commit()
    wanted = [each for step in expected for each in step]
    if topology.startswith("foreign-key"):  # responses for a row that has changed since are dropped
        found, wanted = ([*{key: [key, value, 0] for key, value, _ in each}.values()] for each in (found, wanted))
    if HAS_ALONE(topology):
        check_joined([sorted(found, key=shown)], [sorted(wanted, key=shown)], False)
    else:
        assert in_order(found) == in_order(wanted)
