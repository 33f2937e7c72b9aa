"""Programs that get advice at their start: about their shape, their topics, or a change since the last version."""

from functools import partial
from typing import Any

from redbroker import RedBroker, tumbling
from redbroker.app.topics import differences
from redbroker.features.streams.advice import join_shapes, shape_warnings, starts
from redbroker.features.streams.app.topics import follow_deployment
from redbroker.features.streams.plan import change_notices as notices
from tests.features.streams.following.at_run_time import ONE, pair
from tests.features.streams.following.deployments import Deployments, Send, Step, follows, make_app

REPLACED = [notices.NEW_STORE, notices.UNUSED_STORE, notices.UNUSED_NAMESAKE, notices.OTHER_FUNCTION]
"""The notices of a fix that replaces an operation."""


def count_per_minute(stream: Any) -> Any:
    return stream.group_by_key().windowed_by(tumbling("1m", grace="0s")).final().count()


# --- topics ------------------------------------------------------------------------------------------------------


def count_in_two_partitions(app: RedBroker) -> list[Step]:
    app.stream("in", partitions=2).group_by_key().count().to_stream().to("out")
    return [*ONE]


@follows(differences.MORE_PARTITIONS_DECLARED, [3], earlier=count_in_two_partitions)
def declares_more_partitions(app: RedBroker, is_fixed: bool) -> list[Step]:
    app.stream("in", partitions=2 if is_fixed else 4).group_by_key().count().to_stream().to("out")
    return [*ONE]


@follows(differences.FEWER_PARTITIONS_DECLARED, [3], earlier=count_in_two_partitions)
def declares_fewer_partitions(app: RedBroker, is_fixed: bool) -> list[Step]:
    app.stream("in", partitions=2 if is_fixed else 1).group_by_key().count().to_stream().to("out")
    return [*ONE]


def forward(app: RedBroker, partitions: int = 1, **configs: str) -> list[Step]:
    dotted_configs = {name.replace("_", "."): value for name, value in configs.items()}
    app.topic("in", key=str, value=int, partitions=partitions, configs=dotted_configs)
    app.stream("in").to("out")
    return [*ONE]


@follows(differences.MORE_PARTITIONS_DECLARED, [1], earlier=forward, command=Deployments.run_topic_command)
def declares_more_partitions_without_state(app: RedBroker, is_fixed: bool) -> list[Step]:
    return forward(app, partitions=4)


@follows(differences.CONFIGS_DIFFER, [1], earlier=forward, command=Deployments.run_topic_command)
def declares_longer_retention(app: RedBroker, is_fixed: bool) -> list[Step]:
    return forward(app, retention_ms="30d")


async def run_deleting_command(lost_records: str, run: Deployments, warning: str) -> None:
    assert f"the fix deletes {lost_records}, for all readers" in warning
    await run.run_topic_command(warning)


@follows(
    differences.CONFIGS_KEEP_LESS,
    [1],
    earlier=forward,
    command=partial(run_deleting_command, "all records but the last of each key"),
)
def declares_compaction(app: RedBroker, is_fixed: bool) -> list[Step]:
    return forward(app, cleanup_policy="compact")


@follows(
    differences.CONFIGS_KEEP_LESS,
    [1],
    earlier=forward,
    command=partial(run_deleting_command, "the records beyond retention.ms"),
)
def declares_shorter_retention(app: RedBroker, is_fixed: bool) -> list[Step]:
    return forward(app, retention_ms="5d")


def repartition(app: RedBroker, partitions: int = 1) -> list[Step]:
    app.stream("in").repartition(partitions=partitions).to("out")
    return [*ONE]


@follows(starts.PARTITIONS_KEPT, [1, 1, 1], earlier=repartition)
def declares_other_internal_partitions(app: RedBroker, is_fixed: bool) -> list[Step]:
    return repartition(app, partitions=2)


# --- shapes ------------------------------------------------------------------------------------------------------


@follows(shape_warnings.READS_OWN_TOPIC, [[1, 5], [1, 5]])
def reads_own_topic(app: RedBroker, is_fixed: bool) -> list[Step]:
    rows = app.stream("rows")
    rows.to("copied")
    app.stream("in").join(rows.to_table() if is_fixed else app.table("copied"), pair).to("out")
    return [Send("rows", "a", 5), Send("in", "a", 1, 1)]


@follows(shape_warnings.ORDER_IS_LOST, [[1, None]], notices=REPLACED)
def stores_results_of_left_join(app: RedBroker, is_fixed: bool) -> list[Step]:
    pairs = app.stream("in").join(app.stream("other"), pair, how="left", within="10s", grace="0s")
    table = pairs.group_by_key().reduce(max) if is_fixed else pairs.to_table()
    table.to_stream().filter(lambda key, value: key == "fixed").to("out")
    return [Send("in", "fixed" if is_fixed else "a", 1), Send("in", "end", 2, 100)]


@follows(join_shapes.TABLE_OF_DELAYED_RESULTS, [[7, 1]], notices=REPLACED)
def looks_up_final_results(app: RedBroker, is_fixed: bool) -> list[Step]:
    counts = count_per_minute(app.stream("rows")).select_key(lambda window, count: window.key)
    stream = app.stream("in")
    joined = stream.join(counts, pair, before="5m", after="0s", grace="5m") if is_fixed else None
    (joined or stream.join(counts.to_table(), pair)).to("out")
    return [Send("rows", "a", 1), Send("in", "a", 7, 90), Send("rows", "end", 1, 100)]


@follows(join_shapes.DELAYED_RECORDS_MEET_WINDOWS, [[2, 7]], notices=REPLACED)
def looks_up_windows_with_final_results(app: RedBroker, is_fixed: bool) -> list[Step]:
    windows = app.stream("in").group_by_key().windowed_by(tumbling("1m", grace="0s"))
    counts = windows.final().count()
    if is_fixed:
        joined = counts.join(windows.final().reduce(max), pair, within="1m", grace="0s")
    else:
        joined = counts.join(windows.reduce(max), pair)
    joined.filter(lambda window, value: window.key == "a").to("out")
    return [Send("in", "a", 7), Send("in", "a", 5, 1), Send("in", "end", 1, 300)]


@follows(join_shapes.JOINED_BEFORE_OWN_CHANGE, [[1, 2]])
def joins_before_own_change(app: RedBroker, is_fixed: bool) -> list[Step]:
    stream = app.stream("in")
    if is_fixed:
        counts = stream.group_by_key().count()
        checked = stream.filter(bool)
    else:
        checked = stream.filter(bool)
        counts = stream.group_by_key().count()
    checked.join(counts, pair).to("out")
    return [*ONE]


@follows(join_shapes.ARRIVES_TWICE, [[1, 2]])
def arrives_twice(app: RedBroker, is_fixed: bool) -> list[Step]:
    stream = app.stream("in").select_key(lambda value: "all")
    if is_fixed:
        stream = stream.repartition()
    stream.join(stream.group_by_key().count(), pair).to("out")
    return [*ONE]


@follows(join_shapes.ROWS_OUTLIVE_WINDOWS, [[1, 1]], notices=REPLACED)
def joins_windows_with_rows(app: RedBroker, is_fixed: bool) -> list[Step]:
    windows = app.stream("in").group_by_key().windowed_by(tumbling("1m", grace="0s")).count()
    rows = app.stream("rows").group_by_key().windowed_by(tumbling("1m", grace="1h")).count().to_stream().to_table()
    (windows.to_stream().to_table() if is_fixed else windows).join(rows, pair).to_stream().to("out")
    return [Send("in", "a", 1), Send("in", "end", 1, 300), Send("rows", "a", 1, 1)]


@follows(shape_warnings.EXPIRED_ROWS_ARE_SEEN, [None, None, 1, None, 1], settings={"strict_order": True})
def sends_expiries_to_other_task(app: RedBroker, is_fixed: bool) -> list[Step]:
    changes = app.table("in", partitions=2, ttl="1m").to_stream()
    changes.repartition().to_table().to_stream().to("out")
    return [Send("in", "a", 1), Send("in", "d", 1, 100)]


# --- changes -----------------------------------------------------------------------------------------------------


def join_partners(app: RedBroker, *, has_lookup: bool = False, store: str | None = "joined") -> list[Step]:
    joined = app.table("contracts").join(app.table("users"), pair, on=str, store=store, name="partners")
    if has_lookup:
        app.stream("in").join(joined, pair).to("out")
        return [Send("in", "a", 1, 2)]
    return [Send("users", "7", 5), Send("contracts", "a", 7, 1)]


@follows(shape_warnings.UNCUT_CYCLE, [[1, [7, 5]], [1, [7, 5]]], earlier=join_partners)
def adds_lookup_behind_foreign_key(app: RedBroker, is_fixed: bool) -> list[Step]:
    return join_partners(app, has_lookup=True)


@follows(notices.MISSING_JOIN_RESULTS, [[1, [7, 5]], [1, [7, 5]]], earlier=partial(join_partners, store=None))
def reads_join_without_store(app: RedBroker, is_fixed: bool) -> list[Step]:
    return join_partners(app, has_lookup=True, store=None)


def join_in_other_task(app: RedBroker) -> tuple[Any, Any]:
    """Return a table, and its join by foreign key, which a lookup has moved to another task."""
    contracts = app.table("contracts")
    joined = contracts.join(app.table("users"), pair, on=str, name="partners", store="joined")
    app.stream("in").join(joined, pair, name="seen").to("seen")
    return contracts, joined


def fill_joined_tables(app: RedBroker) -> list[Step]:
    join_in_other_task(app)
    return [Send("users", "7", 5), Send("contracts", "a", 7, 1)]


@follows(notices.PARTIAL_COPY, [[[7, 5], 7]], earlier=fill_joined_tables)
def joins_tables_of_two_tasks(app: RedBroker, is_fixed: bool) -> list[Step]:
    contracts, joined = join_in_other_task(app)
    joined.join(contracts, pair, name="added").to_stream().to("out")
    return []


def count_rows(app: RedBroker) -> list[Step]:
    app.table("rows").group_by(str).count(store="counts")
    return [Send("rows", "a", 7)]


@follows(notices.OTHER_GROUPS, [1], earlier=count_rows)
def groups_rare_rows_differently(app: RedBroker, is_fixed: bool) -> list[Step]:
    app.table("rows").group_by(lambda row: str(abs(row))).count(store="counts").to_stream().to("out")
    return []


def count_filtered(app: RedBroker, name: str = "big") -> list[Step]:
    streams = {
        "big": app.stream("in").filter(lambda value: value > 5, name="big"),
        "small": app.stream("in").filter(lambda value: value <= 5, name="small"),
    }
    streams[name].group_by_key().count().to_stream().to("out")
    return [Send("in", "a", 9 if name == "big" else 1)]


@follows(notices.OTHER_INPUT, [1, 2], earlier=count_filtered)
def counts_other_records(app: RedBroker, is_fixed: bool) -> list[Step]:
    return count_filtered(app, "small")


async def reset_to_end(run: Deployments) -> None:
    app = make_app()
    reads_topic_twice(app, False)
    await run.reset("end")
    await run.deploy(app)


@follows(starts.TABLE_LACKS_ROWS, [[1, 1], [1, 1]])
def reads_topic_twice(app: RedBroker, is_fixed: bool) -> list[Step]:
    rows = app.table("in")
    app.stream("in").join(rows, pair).to("out")
    return [*ONE] if is_fixed else [*ONE, reset_to_end]


def count_visits(app: RedBroker, *, has_windows: bool = False) -> None:
    visits = app.stream("in").group_by_key()
    (visits.windowed_by(tumbling("1m", grace="0s")) if has_windows else visits).count(store="visits")


@follows(starts.SENDER_OUTDATED, [])
def sends_with_older_code(app: RedBroker, is_fixed: bool) -> list[Step]:
    async def let_sender_follow(run: Deployments) -> None:
        sender = make_app()
        count_visits(sender, has_windows=is_fixed)
        follow_deployment(sender.topology, app.topology.stored)

    count_visits(app, has_windows=True)
    return [let_sender_follow]
