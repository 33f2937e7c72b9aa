"""What the voters read from CLUSTER NODES."""

from redbroker.features.quorum.cluster_node import ClusterNode, read_myself, serves_slots

MASTER = "a" * 40
REPLICA = "b" * 40
OTHER = "c" * 40


def reply(of: str) -> bytes:
    """The reply of one of the servers, from Valkey 9.1."""
    lines = (
        f"{MASTER} 10.0.0.1:6379@16379,redis-0 {'myself,' if of == MASTER else ''}master - 0 0 1 connected"
        f" 0-5460 9000{f' [7->-{OTHER}] [8-<-{OTHER}]' if of == MASTER else ''}",
        f"{REPLICA} 10.0.0.2:6379@16379 {'myself,' if of == REPLICA else ''}slave,nofailover {MASTER} 0 0 1 connected",
        f"{OTHER} 10.0.0.3:6379@16379 {'myself,' if of == OTHER else ''}master - 0 0 2 connected",
    )
    return "\n".join((*lines, "")).encode()


def test_a_server_reports_its_slots_or_its_master() -> None:
    assert read_myself(reply(MASTER)) == ClusterNode(MASTER, slots=((0, 5460), (9000, 9000)), moving=frozenset({7}))
    assert read_myself(reply(REPLICA)) == ClusterNode(REPLICA, MASTER, frozenset({"10.0.0.1:6379", "redis-0:6379"}))
    assert read_myself(reply(OTHER)) == ClusterNode(OTHER)


def test_the_copy_list_keeps_its_slot_while_the_master_has_it() -> None:
    node = ClusterNode(MASTER, slots=((0, 9), (20, 29)), moving=frozenset({0, 1, 25}))
    assert node.order_slots_from(20) == ((20, 29), (0, 9))
    assert node.order_slots_from(22) == ((22, 29), (0, 9), (20, 21))
    for gone in (0, 15, 25):
        assert node.order_slots_from(gone) == ((2, 9), (0, 1), (20, 29))
    assert ClusterNode(OTHER).order_slots_from(3) == ()


def test_a_former_master_serves_no_slots() -> None:
    assert serves_slots(reply(REPLICA), MASTER.encode())
    assert not serves_slots(reply(REPLICA), OTHER.encode())
