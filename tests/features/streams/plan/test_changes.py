"""Each change of a topology is decided: by its arguments, and by what is found again under which name."""

import inspect
from collections import namedtuple
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from redbroker import RedBroker, hopping, session, sliding, tumbling
from redbroker.app.declarations.stream_sources import StreamSources
from redbroker.base.errors import KafkaError
from redbroker.features.streams.declare.stream import Grouped, Stream
from redbroker.features.streams.declare.table import GroupedTable, Table
from redbroker.features.streams.declare.topology import find_plan, keep_plan
from redbroker.features.streams.declare.windowed import Windowed
from redbroker.features.streams.plan.changes import RULES
from redbroker.features.streams.plan.continuation import adopt, adopt_topics
from redbroker.features.streams.plan.steps import move_topics
from redbroker.features.streams.state.description import Application, read_application

pytestmark = pytest.mark.slow

Build = Callable[[RedBroker], object]


def test_each_argument_of_each_operation_is_decided() -> None:
    decided = {
        (operation, argument)
        for rule in RULES
        for part in rule.arguments.split(";")
        if part
        for operation in part.split(":")[0].split()
        for argument in part.split(":")[1].split()
    }
    classes = (Stream, Grouped, Windowed, Table, GroupedTable, StreamSources)
    functions = [each for kind in classes for each in vars(kind).values() if inspect.isfunction(each)]
    arguments = {
        (each.__name__, name)
        for each in (*functions, tumbling, hopping, sliding, session)
        if not each.__name__.startswith("_") and each.__name__ != "topic"
        for name in inspect.signature(each).parameters
        if name != "self"
    }
    assert {each for each in arguments if decided.isdisjoint({each, ("*", each[1])})} == set()
    assert {each for each in decided if each[0] != "*"} - arguments == set()


def test_the_manual_gets_sentences_and_each_refusal_names_its_problem() -> None:
    for rule in RULES:
        for cell in (rule.change, rule.result):
            assert cell[0].isupper(), cell
            assert cell.endswith("."), cell
        assert bool(rule.problem) == (rule.refuses is not None), rule.change


class Deployed:
    """Starts versions one after the other, as far as their descriptions decide."""

    def __init__(self, *builds: Build, is_only_graph: bool = False) -> None:
        self.stored = Application(id="shop")
        for number, build in enumerate(builds):
            app = RedBroker(application_id="shop")
            self.warnings = list[str]()
            build(app)
            self.topics, self.changed = adopt_topics(self.stored, app.topology.describe("shop"))
            keep_plan(app.topology, move_topics(find_plan(app.topology), self.topics))
            _, now = adopt(
                self.stored, app.topology.describe("shop"), lambda finding: self.warnings.append(str(finding))
            )
            self.stored = read_application("shop", now.stored())
            if not is_only_graph or number > 0:
                continue
            for operation in self.stored.operations():
                operation.named = ""
                operation.place = 0
                operation.code = ""
                operation.arguments = {}


def join(left: str = "a", right: str = "b", value: Any = Any, **options: Any) -> Build:
    options = {"within": "10m", "grace": "0s", **options}
    return lambda app: app.stream(left, value=value).join(app.stream(right), max, **options)


def tables(left: str = "a", right: str = "b", **options: Any) -> Build:
    return lambda app: app.table(left).join(app.table(right), max, **options).to("out")


def lookup(**options: Any) -> Build:
    return lambda app: app.stream("a").join(app.table("b", history="1h"), max, **options)


def table(**options: Any) -> Build:
    return lambda app: app.table("a", **options)


def windows(grace: str = "0s", *, final: bool = False, again: bool = False, time: Any = None, **options: Any) -> Build:
    def build(app: RedBroker) -> None:
        grouped = app.stream("a", timestamp=time).group_by(len).windowed_by(tumbling("1m", grace=grace), **options)
        counts: Any = (grouped.final() if final else grouped).count()
        if again:
            counts.group_by(len).windowed_by(session("1h", grace="0s")).count()

    return build


def pairs(fields: str) -> Build:
    kind = namedtuple("Pair", fields)  # type: ignore[misc]
    return lambda app: app.stream("a").group_by_key().aggregate(lambda: kind, max)


@pytest.mark.parametrize(
    ("before", "now", "problem"),
    [
        (join(), join(within="15m"), "another within.*another name="),
        (join(name="paid"), join(before="0s", after="20m", name="paid"), "another within"),
        (join(), join(how="left"), "another how"),
        (join(), join("b", "a"), "swapped sides"),
        (join(value=str), join(), "other types"),
        (tables(), tables(how="left", name="both"), "another how. Fix: undo this, or delete"),
        (tables(how="left"), tables("b", "a", how="left"), "swapped sides"),
        (tables(on=len), tables(on=len, how="left"), "another how"),
        (lookup(grace="1m"), lookup(), "no grace any more"),
        (table(), table(ttl="1h"), "a new or shorter ttl"),
        (table(ttl="2h"), table(ttl="1h"), "a new or shorter ttl"),
        (table(), table(history="1h"), "a new history"),
        (windows("1s", final=True, again=True), windows(final=True, again=True), "a shorter grace.*another store="),
        (windows(final=True), windows(), r"no final\(\) any more"),
        (windows(retention="1h"), windows(final=True), "instead of retention"),
        (windows(), windows(time=len), "timestamp= added or removed"),
        (pairs("count total"), pairs("total count"), "Pair is stored as a list, and its field 'total'"),
    ],
)
def test_a_change_that_would_be_wrong_is_refused(before: Build, now: Build, problem: str) -> None:
    with pytest.raises(KafkaError, match=problem):
        Deployed(before, now)
    for each in (before, now):
        same = Deployed(each, each, is_only_graph=True)
        assert (same.warnings, same.changed) == ([], {})
        assert all(name == stored for name, stored in same.stored.stored_as().items())


@pytest.mark.parametrize(
    ("before", "now"),
    [
        (join(), join(within="600s", grace="1m", idle="1m")),
        (join(how="left", grace="1m"), join(how="left")),
        (join(how="left", within="1s"), join(how="left", within="1s", grace="1h")),
        (windows(), windows("1s")),
        (tables(), tables("b", "a")),
        (lookup(), lookup(how="left")),
        (lookup(grace="1m"), lookup(grace="2m")),
        (table(ttl="1h"), table(ttl="2h")),
        (table(ttl="1h"), table(on_failure="skip")),
        (table(history="1h"), table()),
        (windows("1s", final=True), windows(final=True, late="late")),
        (windows(retention="1h"), windows("1m", retention="2h")),
        (windows(), windows(final=True)),
        (pairs("count total"), pairs("number cents owner")),
    ],
)
def test_a_harmless_change_continues(before: Build, now: Build) -> None:
    deployed = Deployed(before, now)
    assert (deployed.warnings, deployed.changed, deployed.stored.unused) == ([], {}, [])


def counts(*stores: tuple[str, str | None]) -> Build:
    def build(app: RedBroker) -> None:
        for field, store in stores:
            app.stream("a").group_by(lambda order, field=field: order[field]).count(store=store)

    return build


USER = ("user", None)
CITY = ("city", None)


@pytest.mark.parametrize(
    ("builds", "stored_as"),
    [
        ([counts(USER, CITY), counts(("user", "x"), CITY)], {"x": "count-1", "count-1": "count-2"}),
        ([counts(USER, CITY), counts(CITY, USER)], {"count-1": "count-2", "count-2": "count-1"}),
        ([counts(USER, CITY), counts(CITY)], {"count-1": "count-2"}),
        ([counts(USER), counts(CITY, USER)], {"count-1": "count-1-2", "count-2": "count-1"}),
        ([counts(USER), counts(("user", "x")), counts(USER)], {"count-1": "count-1"}),
        ([counts(USER), counts(("city", "x"))], {"x": "x"}),
        ([counts(USER), counts(("user", "x")), counts(("user", "y"))], {"y": "y"}),
        ([counts(USER), counts(), counts(CITY)], {"count-1": "count-1-2"}),
        ([counts(USER), counts(), counts(USER)], {"count-1": "count-1"}),
        ([table(), table(store="x"), table(store="y")], {"y": "a"}),
        ([join(), join(name="x")], {"x": "join-1", "x-left": "join-1-left", "x-right": "join-1-right"}),
        ([join(), join(name="x", within="1m")], {"x": "x", "x-left": "x-left", "x-right": "x-right"}),
        (
            [tables(on=len), tables(on=len, name="x")],
            {"a": "a", "b": "b", "x": "foreign-join-1", "x-waiting": "foreign-join-1-waiting"},
        ),
    ],
)
def test_stores_are_found_again(builds: list[Build], stored_as: dict[str, str]) -> None:
    assert Deployed(*builds).stored.stored_as() == stored_as


def test_stores_that_begin_anew_or_are_left_are_logged() -> None:
    new, left = Deployed(counts(("user", "x")), counts(("user", "y"))).warnings
    assert "'y' goes on with the next record" in new
    assert "'x' is not used any more" in left


def test_the_warning_says_that_a_store_comes_back_with_its_contents() -> None:
    [added] = Deployed(counts(USER), counts(USER, ("city", "x"))).warnings
    [returned] = Deployed(counts(USER, ("city", "x")), counts(USER), counts(USER, ("city", "x"))).warnings
    assert returned == f"{added} It still has what it stored before it was removed, which may be outdated."


def test_a_number_that_passes_to_another_store_has_one_warning() -> None:
    assert Deployed(counts(USER, CITY), counts(CITY)).warnings == [
        "The store 'count-1' continues with the state of 'count-2'. The store that had the name 'count-1' before is not"
        " used any more. Results that wait in it do not come out."
    ]


def test_a_store_that_gets_a_name_and_another_function_at_once_is_refused() -> None:
    def total(function: Callable[[int, int], int], store: str | None = None) -> Build:
        return lambda app: app.stream("a").group_by_key().reduce(function, store=store)

    first, other = (lambda one, two: one + two), (lambda one, two: one - two)
    with pytest.raises(KafkaError, match="unclear whether 'x' is 'reduce-1'"):
        Deployed(total(first), total(other, "x"))
    assert Deployed(total(first), total(first, "x"), total(other, "x")).stored.stored_as() == {"x": "reduce-1"}


def test_without_functions_in_the_description_only_what_is_clear_continues() -> None:
    named = Deployed(counts(USER, CITY), counts(("user", "x"), CITY), is_only_graph=True)
    assert named.stored.stored_as() == {"x": "count-1", "count-1": "count-2"}
    with pytest.raises(KafkaError, match="'repartition-2' is new, and it is unclear"):
        Deployed(counts(USER), counts(CITY, USER), is_only_graph=True)
    with pytest.raises(KafkaError, match="unclear which of repartition-1 and repartition-2 is left"):
        Deployed(counts(USER, CITY), counts(CITY), is_only_graph=True)


def partners(*read: str, declared: str = "all active", has_names: bool = True, store: str | None = None) -> Build:
    """Joins by foreign key. The results of those in `read` are joined again, and go to `out-0`, `out-1`, …"""

    def build(app: RedBroker) -> None:
        users = app.table("users")
        contracts = app.table("contracts")
        notes = app.table("notes")
        notes.join(contracts, max, name="noted")  # keeps both topics in one task in all versions
        others = {"all": users, "renamed": users, "active": users.filter(bool), "sellers": users}
        joins = {}
        for name in declared.split():
            joins[name] = contracts.join(
                others[name],
                max,
                on=(lambda contract: contract["seller"]) if name == "sellers" else len,
                name=name if has_names else None,
                store=store if name in read else None,
            )
            if len(read) < 2:
                joins[name].to(f"{name}-contracts")
        for index, name in enumerate(read):
            notes.join(joins[name], max, name=f"notes-{index}").to(f"out-{index}")

    return build


def filtered(path: str, declared: str = "big small", store: str | None = None) -> Build:
    """A count behind the named filters of `path`. The other `declared` filters lead to topics."""

    def build(app: RedBroker) -> None:
        orders = app.stream("a")
        for name in sorted(set(declared.split()) - set(path.split())):
            orders.filter(bool, name=name).to(f"{name}-orders")
        for name in path.split():
            orders = orders.filter(bool, name=name)
        orders.group_by_key().count(store=store)

    return build


@pytest.mark.parametrize("is_only_graph", [False, True])
@pytest.mark.parametrize(
    ("before", "make_now", "lost"),
    [
        (partners("all"), partial(partners, "active"), "all"),
        (partners("all"), partial(partners, "active", declared="active"), "all"),
        (partners("all", has_names=False), partial(partners, "active", has_names=False), "foreign-join-1"),
    ],
)
def test_the_stored_results_of_a_join_do_not_continue_with_another_join(
    before: Build, make_now: Callable[..., Build], lost: str, is_only_graph: bool
) -> None:
    with pytest.raises(KafkaError, match=f"take over what was stored for '{lost}'.*begin empty with store="):
        Deployed(before, make_now(), is_only_graph=is_only_graph)
    named = Deployed(before, make_now(store="x"), is_only_graph=is_only_graph)
    assert named.stored.stored_as()["x"] == "x"
    assert Deployed(before, make_now(store="x"), before).stored.stored_as() == Deployed(before).stored.stored_as()


@pytest.mark.parametrize("is_only_graph", [False, True])
@pytest.mark.parametrize(
    ("before", "now", "store"),
    [
        (filtered("big"), filtered("small"), "count-1"),
        (filtered("big"), filtered("small", "small"), "count-1"),
        (filtered("big", "big"), filtered("small"), "count-1"),
        (filtered("big"), filtered("small", store="x"), "x"),
    ],
)
def test_a_store_with_another_input_continues_with_a_warning(
    before: Build, now: Build, store: str, is_only_graph: bool
) -> None:
    deployed = Deployed(before, now, is_only_graph=is_only_graph)
    assert deployed.stored.stored_as()[store] == "count-1"
    [warning] = deployed.warnings
    assert warning.startswith(f"The store {store!r} has another input, and keeps what it has stored for 'big'.")


def test_a_join_that_begins_anew_does_not_get_the_results_of_the_one_before() -> None:
    with pytest.raises(KafkaError, match="the join 'sellers', which has no store=, would take over"):
        Deployed(partners("all", declared="all"), partners("sellers", declared="sellers"))


@pytest.mark.parametrize(
    ("builds", "stored_as"),
    [
        ([partners("all"), partners("all", declared="active all")], {"table-1": "table-1"}),
        ([partners("all"), partners("renamed", declared="renamed active")], {"table-1": "table-1"}),
        ([partners("all", has_names=False), partners("all"), partners("all")], {"table-1": "table-1"}),
        ([partners("all"), partners("all", store="x")], {"x": "table-1"}),
        ([partners("all"), partners(), partners("all")], {"table-1": "table-1"}),
        ([partners("all"), partners(), partners("active")], {"table-1": "table-1-2"}),
        ([partners("all", "active"), partners("active", "all")], {"table-1": "table-2", "table-2": "table-1"}),
        ([filtered("big"), filtered("big small")], {"count-1": "count-1"}),
        ([filtered("big small"), filtered("big")], {"count-1": "count-1"}),
        ([filtered("big"), filtered("large", "large small")], {"count-1": "count-1"}),
        ([filtered("big", store="x"), filtered("small", store="x")], {"x": "x"}),
    ],
)
def test_a_store_stays_with_its_input(builds: list[Build], stored_as: dict[str, str]) -> None:
    assert stored_as.items() <= Deployed(*builds).stored.stored_as().items()


def test_the_warning_names_the_join_that_lacks_the_results_of_another() -> None:
    [warning] = Deployed(partners(), partners("all")).warnings
    assert warning.startswith("The join 'all' has no store=")
    assert "missing or outdated in 'notes-0' until it changes. Fix: `redbroker streams reset shop`" in warning


def test_a_join_with_another_name_and_other_destinations_may_have_another_how() -> None:
    Deployed(tables(name="x", how="left"), lambda app: app.table("a").join(app.table("b"), max, name="y").to("other"))
    with pytest.raises(KafkaError, match="'y' has another how"):
        Deployed(tables(name="x", how="left"), tables(name="y"))


def steps(*branches: str, **options: Any) -> Build:
    """In each branch, `|` is an internal topic, and the last word its topic."""

    def build(app: RedBroker) -> None:
        for branch in branches:
            stream = app.stream("a", **options)
            *words, topic = branch.split()
            for word in words:
                stream = stream.repartition() if word == "|" else stream.map(lambda value, word=word: value + word)
            stream.to(topic)

    return build


@pytest.mark.parametrize(
    ("before", "now", "number", "needs_stop"),
    [
        (steps("f | ship"), steps("g | refund", "f | ship"), 2, None),
        (steps("f | ship"), steps("f | refund", "g f | ship"), 2, None),
        (steps("f | ship"), steps("f | send"), 1, None),
        (steps("f | ship"), steps("g | h ship"), 1, None),
        (steps("f | ship"), steps("g | refund"), None, False),
        (steps("f | ship"), steps("f ship"), None, True),
        (steps("f | g ship"), steps("f g | ship"), 1, True),
        (steps("f g | ship"), steps("f | g ship"), 1, True),
        (steps("| ship", value=str), steps("f | ship", value=str), 1, True),
    ],
)
def test_waiting_records_stay_in_their_branch(before: Build, now: Build, number: Any, needs_stop: Any) -> None:
    deployed = Deployed(before, now)
    topic = "shop-repartition-1"
    readers = [name for name, each in deployed.topics.items() if each == topic]
    assert readers == ([f"repartition-{number}"] if number else [])
    assert deployed.changed == ({} if needs_stop is None else {topic: needs_stop})
