"""The description of a topology: as text, for Mermaid, and as it is stored."""

from redbroker import RedBroker
from redbroker.features.streams.state.description import StoredState, read_application


def test_branches_and_joins_are_shown_once() -> None:
    app = RedBroker(application_id="shop")
    orders = app.stream("orders")
    old_orders = app.stream("old-orders")
    orders.filter(lambda order: order, name="big").to("big-orders")
    orders.merge(old_orders).map(lambda order: order).to("all-orders")
    app.table("users")
    described = app.topology.describe()
    assert str(described).splitlines() == [
        "subtopology old-orders",
        "  [orders] ─► big (filter) ─► [big-orders]",
        "  [orders] ─► merge-1",
        "  [old-orders] ─► merge-1",
        "  merge-1 ─► map-1 ─► [all-orders]",
        "subtopology users",
        "  [users] ─► users (table)",
    ]
    drawn = described.mermaid().splitlines()
    assert '    n1_1[("users (table)")]' in drawn
    assert {'  t_old_2d_orders(["old-orders"])', "  t_old_2d_orders --> n0_4", "  n0_5 --> t_all_2d_orders"} <= {*drawn}


def test_a_stored_placeholder_is_no_store() -> None:
    app = RedBroker(application_id="shop")
    app.table("users")
    described = app.topology.describe()
    [part] = described.parts
    part.stores["customers"] = StoredState(operation="a store of another name", origins=["users"])
    [read_part] = read_application("shop", described.stored()).parts
    assert list(read_part.stores) == ["users"]
