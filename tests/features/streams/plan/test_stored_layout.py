"""An app with copies is changed at random. It continues with the results of the query, or is refused with a fix."""

import random
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from operator import itemgetter
from typing import Any, NamedTuple

import orjson
import pytest

from redbroker import Consumer, RedBroker
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.features.streams.plan.steps import adopt_state, make_plan
from redbroker.features.streams.state.description import Application, read_application
from tests.support.repetitions import seeds
from tests.support.servers import Server
from tests.support.streams import until_settled

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

KEYS = ["k0", "k1", "k2", "k3"]
Rows = dict[str, int]


def refer(value: int) -> str:
    return KEYS[value % len(KEYS)]


def pair(left: int, right: int | None) -> int:
    return (31 * left + 17 * (-1 if right is None else right)) % 1009


def triple(value: int) -> int:
    return 3 * value


def keep(value: int) -> int:
    return value


class Statement(NamedTuple):
    """One statement of an app, and the result that it must have for a click.

    build      gets a function that returns the stream or table of a topic, and the name for its operations, or None
    query      gets the rows of both tables, and the key and value of the click
    has_rows   whether it has a join of tables, which lacks the rows from before it was added
    """

    build: Callable[[Callable[[str], Any], str | None], Any]
    query: Callable[[dict[str, Rows], str, int], int]
    has_rows: bool = False


def look_up(topic: str) -> Statement:
    return Statement(
        lambda read, name: read("clicks").join(read(topic), pair, name=name),
        lambda rows, key, click: pair(click, rows[topic][key]),
    )


def look_up_twice(topic: str, change: Callable[[int], int]) -> Statement:
    def build(read: Callable[[str], Any], name: str | None) -> Any:
        table = read(topic) if change is keep else read(topic).map(change)
        first = read("clicks").join(table, pair, name=name)
        return (
            first.select_key(refer).repartition(name=name and f"{name}-moved").join(table, pair, name=name and name * 2)
        )

    def query(rows: dict[str, Rows], key: str, click: int) -> int:
        first = pair(click, change(rows[topic][key]))
        return pair(first, change(rows[topic][refer(first)]))

    return Statement(build, query)


def look_up_partner(change: Callable[[int], int]) -> Statement:
    def build(read: Callable[[str], Any], name: str | None) -> Any:
        joined = read("a").join(read("b").map(change), pair, on=refer, name=name, store=name and f"{name}-rows")
        return read("clicks").join(joined, pair, name=name and name * 2)

    def query(rows: dict[str, Rows], key: str, click: int) -> int:
        row = rows["a"][key]
        return pair(click, pair(row, change(rows["b"][refer(row)])))

    return Statement(build, query, has_rows=True)


def look_up_both(read: Callable[[str], Any], name: str | None) -> Any:
    return read("clicks").join(read("a").join(read("b"), pair, name=name), pair, name=name and name * 2)


def merge_with_moved(read: Callable[[str], Any], name: str | None) -> Any:
    moved = read("clicks").repartition(name=name and f"{name}-moved").filter(lambda click: False)
    return read("clicks").merge(moved, name=name).to_table(store=name and name * 2).to_stream()


def read_without_join(read: Callable[[str], Any], name: str | None) -> Any:
    read("a")
    return read("clicks")


STATEMENTS = {
    "A": look_up("a"),
    "F": look_up_partner(keep),
    "G": look_up_partner(triple),
    "K": Statement(look_up_both, lambda rows, key, click: pair(click, pair(rows["a"][key], rows["b"][key]))),
    "L": look_up("b"),
    "M": Statement(merge_with_moved, lambda rows, key, click: click),
    "P": Statement(read_without_join, lambda rows, key, click: click),
    "S": look_up_twice("b", keep),
    "T": look_up_twice("b", triple),
    "U": look_up_twice("a", keep),
}


@dataclass
class Deployments:
    """Runs one version of an app after the other. A version is the letters of its statements."""

    url: str
    has_names: bool = True
    rows: dict[str, Rows] = field(default_factory=lambda: {"a": {}, "b": {}})
    version: str = ""
    stored: Application = field(default_factory=Application)
    has_had_copies: bool = False
    count: int = 0

    def build(self, version: str) -> RedBroker:
        app = RedBroker(self.url, application_id="shop")
        flows: dict[str, Any] = {}

        def read(topic: str) -> Any:
            if topic not in flows:
                flows[topic] = (app.stream if topic == "clicks" else app.table)(topic, partitions=2)
            return flows[topic]

        for letter in version:
            results = STATEMENTS[letter].build(read, letter if self.has_names else None)
            results.to(f"seen-{letter}")
        return app

    async def deploy(self, version: str) -> None:
        """Start a version, change some rows, and check its results for a click on each key."""
        app = self.build(version)
        async with app:
            await until_settled(app)
            self.count += 1
            begins_join = any(STATEMENTS[letter].has_rows for letter in set(version) - set(self.version))
            self.version = version
            self.stored = app.topology.stored
            self.has_had_copies |= any("original" in operation.arguments for operation in self.stored.operations())
            for topic, rows in self.rows.items():
                if topic not in app.topology.sources:
                    continue
                for index, key in enumerate(KEYS):
                    if key not in rows or index == self.count % len(KEYS) or (begins_join and topic == "a"):
                        rows[key] = 7 * self.count + index + ord(topic)
                        await app.send(topic, rows[key], key=key)
            await until_settled(app)
            clicks = {key: 100 * self.count + index for index, key in enumerate(KEYS)}
            await self.read_results(version)
            for key, click in clicks.items():
                await app.send("clicks", click, key=key)
            await until_settled(app)
        expected = [
            (f"seen-{letter}", STATEMENTS[letter].query(self.rows, key, click))
            for letter in version
            for key, click in clicks.items()
        ]
        assert await self.read_results(version) == sorted(expected)

    async def restart(self) -> None:
        """Start the last accepted version again, and check that it has the same layout and stores."""
        async with self.build(self.version) as app:
            assert str(app.topology.stored) == str(self.stored)
            assert app.topology.stored.stored_as() == self.stored.stored_as()

    async def read_results(self, version: str) -> list[tuple[str, int]]:
        """Return the results since the last call."""
        results = []
        topics = [f"seen-{letter}" for letter in version]
        async with Consumer(*topics, storage=self.url, group_id="judge", auto_offset_reset="earliest") as consumer:
            while records := await consumer.getmany(999, timeout_ms=5000):
                results += [(record.topic, orjson.loads(record.value)) for record in records]
            await consumer.commit()
        return sorted(results)


@pytest.mark.parametrize(
    "versions", ["ST TS T", "FG GF G", "FS S", "S ST T", "F FG GF", "FL LF L", "LF F", "SF F", "LU LP LP", "MS SM M"]
)
async def test_a_change_keeps_the_copies(valkey: Server, versions: str, caplog: pytest.LogCaptureFixture) -> None:
    deployments = Deployments(valkey.url)
    for version in versions.split():
        await deployments.deploy(version)
    if versions != "S ST T":
        assert "In a replay" not in caplog.text
    assert "-copy" not in caplog.text


@pytest.mark.parametrize("versions", ["ST TS", "FG GF", "FL LF", "MS SM"])
async def test_joins_without_names_keep_their_copies(valkey: Server, versions: str) -> None:
    deployments = Deployments(valkey.url, has_names=False)
    for version in versions.split():
        await deployments.deploy(version)


@pytest.mark.parametrize("versions", ["F M F", "FG G FG", "MS M MS"])
async def test_a_join_that_comes_back_goes_on_with_its_copy(
    valkey: Server, versions: str, caplog: pytest.LogCaptureFixture
) -> None:
    deployments = Deployments(valkey.url)
    for version in versions.split():
        await deployments.deploy(version)
    assert "In a replay" not in caplog.text


@pytest.mark.parametrize("has_names", [True, False])
async def test_a_join_by_foreign_key_comes_back_in_place_of_a_join_by_key(valkey: Server, has_names: bool) -> None:
    deployments = Deployments(valkey.url, has_names=has_names)
    for version in "FKFK":
        await deployments.deploy(version)
        await deployments.restart()


@pytest.mark.parametrize("versions", ["S L S S", "S ST TS", "ST T ST TS"])
async def test_a_join_whose_copy_would_lack_rows_reads_the_table(
    valkey: Server, versions: str, caplog: pytest.LogCaptureFixture
) -> None:
    deployments = Deployments(valkey.url)
    for version in versions.split():
        caplog.clear()
        await deployments.deploy(version)
    assert caplog.text.count("In a replay, records of shop-") == 1


@pytest.mark.parametrize("has_names", [True, False])
@pytest.mark.parametrize("versions", ["F FA FA", "F FL FL", "F AF F FA", "FA F FA AF"])
async def test_a_stream_goes_to_a_table_that_its_task_cannot_copy(
    valkey: Server, versions: str, has_names: bool, caplog: pytest.LogCaptureFixture
) -> None:
    deployments = Deployments(valkey.url, has_names=has_names)
    for version in versions.split():
        caplog.clear()
        await deployments.deploy(version)
    assert caplog.text.count("In a replay, records of shop-") == 1


@pytest.mark.parametrize("store", ["totals", None])
async def test_a_store_stays_in_its_task_when_a_join_before_it_does_not(valkey: Server, store: str | None) -> None:
    rows = {key: index + 1 for index, key in enumerate(KEYS)}
    totals: Rows = {}
    for click, has_lookup in enumerate([False, True, True, False, True]):
        app = RedBroker(valkey.url, application_id="shop")
        table = app.table("a", partitions=2)
        joined = table.join(app.table("b", partitions=2), pair, on=refer)
        results = app.stream("clicks", partitions=2).join(joined, pair)
        if has_lookup:
            results = results.join(table, pair)
        results.group_by_key().reduce(pair, store=store)
        async with app:
            if click == 0:
                for key, row in rows.items():
                    await app.send("a", row, key=key)
                    await app.send("b", row, key=key)
            await until_settled(app)
            for key, row in rows.items():
                await app.send("clicks", click, key=key)
                result = pair(click, pair(row, rows[refer(row)]))
                if has_lookup:
                    result = pair(result, row)
                totals[key] = pair(totals[key], result) if click else result
            await until_settled(app)
            assert {key: total async for key, total in app.query(store or "reduce-1").items()} == totals


PARTNERS = {"kept": keep, "tripled": triple, "negated": lambda value: -value}


def build_with_partners(url: str, declared: list[str], read: list[str], results: dict[str, Rows]) -> RedBroker:
    """Build joins by foreign key without `store=`. Clicks look up those in `read`, and note the rows in `results`."""
    app = RedBroker(url, application_id="shop")
    clicks = app.stream("clicks", partitions=1)
    left = app.table("a", partitions=1)
    right = app.table("b", partitions=1)
    joins = {name: left.join(right.map(PARTNERS[name]), pair, on=refer, name=name) for name in declared}
    for name in read:
        results[name] = {}
        found = clicks.join(joins[name], lambda click, row: row, name=f"clicks-{name}")
        found.peek(lambda key, row, name=name: results[name].update({key: row}))
    return app


@pytest.mark.parametrize("seed", seeds(quick=4, total=30))
async def test_a_lookup_never_gets_the_rows_of_another_join(
    valkey: Server, seed: int, caplog: pytest.LogCaptureFixture
) -> None:
    """Each version reads other joins. Rows are right, or missing with a warning, or the start is refused."""
    generator = random.Random(seed)
    rows = {key: index + 1 for index, key in enumerate(KEYS)}
    complete: set[str] = set()  # the joins that have been read when the rows were written
    running: set[str] = set()
    unreported = []
    for number in range(5):
        declared = generator.sample(list(PARTNERS), len(PARTNERS))
        read = generator.sample(declared, generator.choice([1, 1, 2]))
        results: dict[str, Rows] = {}
        caplog.clear()
        try:
            async with build_with_partners(valkey.url, declared, read, results) as app:
                if number == 0:
                    complete = set(read)
                    for key, row in rows.items():
                        await app.send("a", row, key=key)
                        await app.send("b", row, key=key)
                await until_settled(app)
                for key in KEYS:
                    await app.send("clicks", 0, key=key)
                await until_settled(app)
        except KafkaError as error:
            replaces_join = set(read) - running and running - set(read)
            if not replaces_join or "store=…" not in str(error):
                raise
            continue
        for name in read:
            expected = {key: pair(row, PARTNERS[name](rows[refer(row)])) for key, row in rows.items()}
            assert results[name] in (expected, {})
            if name not in complete or not results[name]:
                assert name not in complete & running
                if name not in running and f"The join {name!r} has no store=" not in caplog.text:
                    unreported.append(name)
                complete.discard(name)
        running = set(read)
    assert unreported == []


async def test_joins_without_names_are_recognised_by_their_foreign_keys(
    valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    """Both joins write to one topic, so only their functions show that the clicks now look up the other one."""

    def build(looked_up: str, store: str | None = None) -> RedBroker:
        app = RedBroker(valkey.url, application_id="shop")
        orders = app.table("orders", partitions=1)
        users = app.table("users", partitions=1)
        clicks = app.stream("clicks", partitions=1)
        for role in ("buyer", "seller"):
            joined = orders.join(
                users, lambda order, user: user, on=itemgetter(role), store=store if role == looked_up else None
            )
            joined.to("parties")
            if role == looked_up:
                clicks.join(joined, lambda click, user: user).to("seen")
        return app

    async with build("buyer") as app:
        await app.send("users", "Ann", key="ann")
        await app.send("users", "Bob", key="bob")
        await app.send("orders", {"buyer": "ann", "seller": "bob"}, key="first")
        await until_settled(app)
    with pytest.raises(KafkaError, match=r"take over what was stored for 'foreign-join-1'.*store="):
        async with build("seller"):
            pass
    async with build("seller", store="sellers") as app:
        await app.send("users", "Robert", key="bob")
        await app.send("users", "Anna", key="ann")
        await until_settled(app)
        assert {key: user async for key, user in app.query("sellers").items()} == {"first": "Robert"}
    assert "another function" not in caplog.text


def draw_change(generator: random.Random, accepted: list[str]) -> str:
    """Return an earlier version, or the last one in any order, with up to two statements added or removed."""
    if len(accepted) > 1 and generator.random() < 0.3:
        return generator.choice(accepted[:-1])
    letters = set(accepted[-1])
    if generator.random() < 0.3:
        letters.remove(generator.choice(accepted[-1]))
    if generator.random() < 0.6:
        letters ^= {generator.choice(list(STATEMENTS))}
    ordered = sorted(letters or accepted[-1])
    return "".join(generator.sample(ordered, len(ordered)))


@pytest.mark.parametrize("has_names", [True, False])
@pytest.mark.parametrize("seed", seeds(quick=4, total=100))
async def test_random_changes_continue_with_right_results_or_are_refused(
    valkey: Server, seed: int, has_names: bool
) -> None:
    generator = random.Random(seed)
    deployments = Deployments(valkey.url, has_names=has_names)
    accepted = ["".join(generator.sample(list(STATEMENTS), 3))]
    await deployments.deploy(accepted[0])
    for _ in range(5):
        version = draw_change(generator, accepted)
        try:
            await deployments.deploy(version)
            accepted.append(version)
        except KafkaError as error:
            adds_nothing = set(version) <= set(deployments.version)
            asks_to_name_copy = re.search(r"'[\w-]+-copy[\w-]*'", str(error))
            doubts_names = has_names and "unclear" in str(error)
            # stream-changes.md: only an app that has or had copies can remove the last join of two topics.
            cannot_separate = "and joined them before" in str(error) and not deployments.has_had_copies
            if (adds_nothing and not cannot_separate) or asks_to_name_copy or doubts_names:
                raise
            if error.code is not ErrorCode.STREAMS_INVALID_TOPOLOGY:
                raise
        await deployments.restart()


def draw_table_operations(generator: random.Random) -> list[str]:
    """Return the operations of a version, such as `fab+`: the function, the left and right table, and `+` for a store.

    The functions `f` and `g` are foreign keys. `k` is a join by key, and `c` counts the groups of such a join.
    """
    operations = [function + tables for function in "ffggkc" for tables in ("ab", "ac", "bc", "ba")]
    drawn = dict.fromkeys(generator.sample(operations, generator.randint(1, 3)))
    return [operation + generator.choice(["", "+"]) for operation in drawn]


def build_table_operations(operations: list[str], *, has_names: bool, url: str | None = None) -> RedBroker:
    """Build these operations after a join that has a copy."""
    app = RedBroker(url, application_id="shop")
    tables = {topic: app.table(topic, partitions=2) for topic in "abc"}
    app.stream("clicks", partitions=2).join(tables["a"], pair, name="lookup").to("seen")
    tables["a"].join(tables["b"], pair, on=refer, name="partners").to("partners")
    for operation in operations:
        function, left, right = operation[:3]
        label = operation.removesuffix("+")
        name = f"join-{label}" if has_names else None
        store = label if operation.endswith("+") else None
        on = {"f": refer, "g": lambda row: refer(row + 1)}.get(function)
        results: Any = tables[left].join(tables[right], pair, on=on, name=name, store=store)
        if function == "c":
            results = results.group_by(refer).count()
        results.to(f"seen-{label}")
    return app


def continue_description(app: RedBroker, previous: Application) -> Application:
    """Return the description that the start of an app would store, or raise its refusal."""
    plan = adopt_state(make_plan(app.topology, previous), previous, partition_counts={})
    return read_application("shop", plan.stored.stored())


def list_readers_of_messages(application: Application) -> list[tuple[str, str]]:
    """Return the operations that write and read each topic of subscriptions, responses or changes of groups."""
    operations = {operation.name: operation for operation in application.operations()}
    sinks = [operation for operation in operations.values() if operation.operation == "sink"]
    writers = {sink.topic: operations[sink.parents[0]].operation for sink in sinks}
    pairs = []
    for reader in operations.values():
        for parent in reader.parents:
            writer = writers.get(operations[parent].topic)
            if writer in ("refer", "answer", "group_by"):
                pairs.append((writer, reader.operation))
    return pairs


@pytest.mark.parametrize("seed", seeds(quick=2, total=80))
def test_messages_between_the_steps_of_an_operation_are_never_copied(seed: int) -> None:
    generator = random.Random(seed)
    accepted_changes = 0
    for has_names in [True, False] * 5:
        stored = Application(id="shop")
        for _ in range(4):
            operations = draw_table_operations(generator)
            try:
                current = continue_description(build_table_operations(operations, has_names=has_names), stored)
            except KafkaError as error:
                if error.code is not ErrorCode.STREAMS_INVALID_TOPOLOGY or "Fix: " not in str(error):
                    raise
                continue
            expected = {("refer", "answer"), ("answer", "join"), ("group_by", "count")}
            assert set(list_readers_of_messages(current)) <= expected, operations
            accepted_changes += bool(stored.parts)
            stored = current
    assert accepted_changes > 0


async def test_a_join_by_foreign_key_replaces_one_with_another_table(valkey: Server) -> None:
    """The new join takes over the topic of subscriptions in the task of `c`, and needs the older rows of `b`."""
    rows = {key: index + 1 for index, key in enumerate(KEYS)}
    async with build_table_operations(["gac", "fab"], has_names=True, url=valkey.url) as app:
        for key, row in rows.items():
            await app.send("b", row, key=key)
        await until_settled(app)
    async with build_table_operations(["gab+"], has_names=True, url=valkey.url) as app:
        for key, row in rows.items():
            await app.send("a", row, key=key)
        await until_settled(app)
        expected = {key: pair(row, rows[refer(row + 1)]) for key, row in rows.items()}
        assert {key: row async for key, row in app.query("gab").items()} == expected


async def test_streams_of_three_tasks_can_be_merged_later(valkey: Server) -> None:
    topics = ["north", "south", "west"]
    for is_merged in (False, True):
        app = RedBroker(valkey.url, application_id="shop")
        look_up_twice("a", keep).build({"clicks": app.stream("clicks"), "a": app.table("a")}.get, "looked").to("seen")
        first, *others = streams = [app.stream(topic) for topic in topics]
        for topic, stream in zip(topics, streams, strict=True):
            stream.group_by_key().count(store=f"{topic}-counts")
        if is_merged:
            first.merge(*others).group_by_key().count(store="all-counts")
        async with app:
            for topic in topics:
                await app.send(topic, 1, key="k0")
            await until_settled(app)
            if is_merged:
                assert await app.query("all-counts").get("k0") == 3
                assert [await app.query(f"{topic}-counts").get("k0") for topic in topics] == [2, 2, 2]
