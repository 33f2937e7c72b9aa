"""What `redbroker streams describe --plan` says of each planned fact."""

from redbroker import RedBroker, tumbling
from redbroker.cli.streams_plan_view import draw_plan, format_plan, has_plan
from redbroker.features.streams.plan.steps import adopt_state, make_plan
from redbroker.features.streams.state.description import read_application


def list_notes(app: RedBroker) -> list[str]:
    lines = format_plan(app.topology.describe()).splitlines()
    return [line.removeprefix("  * ") for line in lines if line.startswith("  * ")]


def test_each_kind_of_delay_is_shown() -> None:
    app = RedBroker(application_id="shop")
    orders = app.stream("orders")
    orders.group_by_key().windowed_by(tumbling("1d", grace="90s")).final().count(store="daily")
    orders.join(app.stream("payments"), max, within="1m", grace="0s", how="left", name="paid")
    orders.to_table(store="recent", ttl="1h")
    assert list_notes(app) == [
        "daily holds results back for 1m 30s to 1d 1m 30s",
        "paid holds results back for up to 1m",
        "recent holds results back until they are due",
    ]


def test_a_copy_of_a_stream_names_its_topic() -> None:
    app = RedBroker(application_id="shop")
    orders = app.stream("orders")
    orders.join(orders.repartition(name="moved"), max, within="1m", grace="0s", name="pairs")
    assert list_notes(app) == [
        "[shop-moved] is awaited: the task waits for orders",
        "[shop-pairs-copy] is a copy of orders",
        "[shop-pairs-copy] is awaited: the task waits for orders",
    ]


def test_a_table_beside_record_timestamps_can_be_reference_data() -> None:
    app = RedBroker(application_id="shop")
    app.stream("orders").join(app.table("users"), max).join(app.table("prices", history="1h"), max)
    assert list_notes(app) == ["[users] is reference data if it was loaded later"]


def test_a_cycle_without_a_copy_is_shown() -> None:
    app = RedBroker(application_id="shop")
    app.table("orders").join(app.table("users"), max, on=str, name="buyers")
    note = "[shop-buyers-response] is not awaited: the task is in a cycle with shop-buyers-subscription"
    assert note in list_notes(app)


def test_a_description_without_a_plan_shows_only_the_graph() -> None:
    app = RedBroker(application_id="shop")
    app.stream("orders").repartition(name="moved").to("seen")
    without_plan = {"parts": {"__all__": {"operations": {"__all__": {"plan"}}}}}
    earlier = read_application("shop", app.topology.describe("shop").model_dump_json(exclude=without_plan))
    assert not has_plan(earlier)
    assert format_plan(earlier).replace("\n\n", "\n") == str(earlier)
    assert "==>" not in draw_plan(earlier)
    assert has_plan(adopt_state(make_plan(app.topology, earlier), earlier, partition_counts={}).stored)


def test_a_name_cannot_break_the_flowchart() -> None:
    app = RedBroker(application_id="shop")
    app.stream("end").to_table(store='"a" <b>', ttl="1h")
    assert draw_plan(app.topology.describe()).splitlines() == [
        "flowchart TD",
        '  t0(["end"])',
        '  s0["subtopology end<br>#8226; #34;a#34; #60;b#62; holds results back until they are due"]',
        "  t0 --> s0",
    ]
