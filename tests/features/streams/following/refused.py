"""Changed programs whose start is refused, and the fix that each refusal names before a reset."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from redbroker import RedBroker
from redbroker.admin import topics as admin
from redbroker.admin.over_redis import OverRedis
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.features.streams.plan import change_notices as notices
from tests.features.streams.following.at_run_time import ONE, pair
from tests.features.streams.following.at_the_start import REPLACED, count_in_two_partitions, join_in_other_task
from tests.features.streams.following.deployments import Deployments, Send, Step, follows, make_app


def deploy_first(declare: Callable[[RedBroker], object]) -> Callable[[Deployments, str], Any]:
    """Return a command that deploys a version in between."""

    async def deploy(run: Deployments, refusal: str) -> None:
        app = make_app()
        declare(app)
        await run.deploy(app)

    return deploy


def count(app: RedBroker, store: str | None = None) -> list[Step]:
    app.stream("in").group_by_key().count(store=store).to_stream().to("out")
    return [*ONE]


@follows("give the store another name with store=", [1], earlier=partial(count, store="totals"), notices=REPLACED)
def changes_operation(app: RedBroker, is_fixed: bool) -> list[Step]:
    app.stream("in").group_by_key().reduce(max, store="largest" if is_fixed else "totals").to_stream().to("out")
    return [*ONE]


def keep_rows(app: RedBroker, ttl: str | None = None, store: str = "rows") -> list[Step]:
    app.stream("in").group_by_key().count(store=store, ttl=ttl).to_stream().to("out")
    return [*ONE]


@follows("let it begin anew with another store=", [1], earlier=keep_rows, notices=REPLACED)
def adds_ttl(app: RedBroker, is_fixed: bool) -> list[Step]:
    return keep_rows(app, ttl="1h", store="recent" if is_fixed else "rows")


def count_by_value(app: RedBroker) -> list[Step]:
    app.stream("in").group_by(str).count(store="totals").to_stream().to("out")
    return [*ONE]


@follows("another key than before", [1], earlier=count_by_value, notices=REPLACED)
def groups_records_differently(app: RedBroker, is_fixed: bool) -> list[Step]:
    app.stream("in").group_by(lambda value: "all").count(store="all" if is_fixed else "totals").to_stream().to("out")
    return [*ONE]


def keep_table(app: RedBroker) -> list[Step]:
    app.table("rows")
    return [Send("rows", "a", 7)]


@follows("group a copy that begins empty", [1], earlier=keep_table, notices=REPLACED)
def groups_existing_rows(app: RedBroker, is_fixed: bool) -> list[Step]:
    rows = app.table("rows")
    if is_fixed:
        rows = rows.to_stream().to_table(store="new-rows")
    rows.group_by(str).count().to_stream().to("out")
    return [Send("rows", "a", 8)]


def count_twice(app: RedBroker, stores: tuple[str | None, ...] = (None, None)) -> list[Step]:
    stream = app.stream("in")
    for store in stores:
        stream.group_by_key().count(store=store).to_stream().to("out")
    return [*ONE]


@follows("name the new one with store=", [2, 1], earlier=count, notices=REPLACED)
def adds_similar_store(app: RedBroker, is_fixed: bool) -> list[Step]:
    return count_twice(app, ("new", None) if is_fixed else (None, None))


@follows(
    "first deploy a version that only gives them names",
    [2],
    earlier=count_twice,
    command=deploy_first(partial(count_twice, stores=("kept", "removed"))),
    notices=REPLACED,
)
def removes_similar_store(app: RedBroker, is_fixed: bool) -> list[Step]:
    return count(app, "kept" if is_fixed else None)


def keep_largest(app: RedBroker, store: str | None = None) -> list[Step]:
    app.stream("in").group_by_key().reduce(lambda one, other: max(one, other), store=store)
    return [Send("in", "a", 5)]


@follows(
    "first deploy a version that only names",
    [6],
    earlier=keep_largest,
    command=deploy_first(partial(keep_largest, store="totals")),
    notices=[notices.OTHER_FUNCTION],
)
def names_and_changes_store(app: RedBroker, is_fixed: bool) -> list[Step]:
    app.stream("in").group_by_key().reduce(lambda one, other: one + other, store="totals").to_stream().to("out")
    return [*ONE]


def join_partners(app: RedBroker, read: str = "all", store: str | None = None) -> list[Step]:
    users = app.table("users")
    contracts = app.table("contracts")
    for name, partners in ("all", users), ("active", users.filter(bool)):
        joined = contracts.join(partners, pair, on=str, name=name, store=store if name == read else None)
        if name == read:
            contracts.join(joined, pair, name="notes").to_stream().to("out")
    return []


@follows("let it begin empty with store=", [], earlier=join_partners, notices=[*REPLACED, notices.PARTIAL_COPY])
def reads_other_join(app: RedBroker, is_fixed: bool) -> list[Step]:
    return join_partners(app, read="active", store="active-rows" if is_fixed else None)


def store_point(app: RedBroker, fields: str = "x y") -> list[Step]:
    point: Any = NamedTuple("Point", [(name, int) for name in fields.split()])  # type: ignore[misc]
    app.topic("points", value=point)
    return count(app)


@follows("keep the order of its fields, and add new ones at the end", [2], earlier=store_point)
def moves_field(app: RedBroker, is_fixed: bool) -> list[Step]:
    return store_point(app, "x y z" if is_fixed else "z x y")


def group_joined_rows(app: RedBroker, *, has_join: bool = False) -> list[Step]:
    contracts, joined = join_in_other_task(app)
    rows = joined.join(contracts, pair) if has_join else joined
    rows.group_by(lambda row: "all", name="grouped").count(store="counts").to_stream().to("out")
    return [Send("users", "7", 5)]


@follows("would not have the same rows. Fix: undo this", [], earlier=group_joined_rows)
def inserts_join_that_needs_copy(app: RedBroker, is_fixed: bool) -> list[Step]:
    return group_joined_rows(app, has_join=not is_fixed)


async def delete_internal_topic(run: Deployments, refusal: str) -> None:
    name = refusal.partition("`redbroker topic delete ")[2].partition("`")[0]
    await admin.delete_topic(OverRedis(run.engine, ADMIN_EXTENSIONS), name)


def leave_record_in_internal_topic(app: RedBroker) -> list[Step]:
    async def stop_and_send(run: Deployments) -> None:
        await run.stop()
        await run.send_step(Send("shop-moved", "a", 1))

    app.stream("in").repartition(name="moved").to("out")
    return [stop_and_send]


@follows("drop them with", [1], earlier=leave_record_in_internal_topic, command=delete_internal_topic)
def removes_internal_topic(app: RedBroker, is_fixed: bool) -> list[Step]:
    app.stream("in").to("out")
    return [*ONE]


def repartition(app: RedBroker) -> list[Step]:
    app.stream("in").repartition().group_by_key().count(store="counts")
    app.stream("in").repartition(name="moved").to("out")
    return [*ONE]


@follows("stop its processes first", [1], earlier=repartition, notices=REPLACED, is_rolling=True)
def bypasses_internal_topic(app: RedBroker, is_fixed: bool) -> list[Step]:
    app.stream("in").repartition().group_by_key().count(store="counts")
    app.stream("in").to("out")
    return [*ONE]


# --- only a reset helps ------------------------------------------------------------------------------------------


async def reset(run: Deployments, refusal: str) -> None:
    await run.reset()


def forward_two(app: RedBroker, *, is_merged: bool = False) -> list[Step]:
    streams = [app.stream("in"), app.stream("other")]
    for stream in [streams[0].merge(streams[1])] if is_merged else streams:
        stream.to("out")
    return [*ONE]


@follows("which it processed separately before", [1, 1], earlier=forward_two, command=reset)
def merges_topics(app: RedBroker, is_fixed: bool) -> list[Step]:
    return forward_two(app, is_merged=True)


@follows("and joined them before", [1, 1], earlier=partial(forward_two, is_merged=True), command=reset)
def separates_topics(app: RedBroker, is_fixed: bool) -> list[Step]:
    return forward_two(app)


def count_and_add_partitions(app: RedBroker) -> list[Step]:
    async def add_partitions(run: Deployments) -> None:
        await run.stop()
        await OverRedis(run.engine, ADMIN_EXTENSIONS).add_partitions(
            "in", 3
        )  # as a Kafka client does. The command refuses it

    return [*count_in_two_partitions(app), add_partitions]


@follows("had 2 partitions and now 3.*call .repartition", [1, 2], earlier=count_and_add_partitions, command=reset)
def has_more_partitions(app: RedBroker, is_fixed: bool) -> list[Step]:
    stream = app.stream("in")
    (stream.repartition() if is_fixed else stream).group_by_key().count().to_stream().to("out")
    return [*ONE]
