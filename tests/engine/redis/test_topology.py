"""Replies of CLUSTER SLOTS, SHARDS and NODES become one topology."""

from redbroker.engine.redis.replicas import Replica
from redbroker.engine.redis.topology import (
    Master,
    Shards,
    read_cluster_nodes,
    read_cluster_shards,
    read_cluster_slots,
    read_redirect,
    reported_address,
)
from redbroker.engine.storage import Address

ASKED = Address("asked", 7000)


def test_slots_and_replicas_are_combined_by_master() -> None:
    one = [b"h1", 1, b"a"]
    two = [b"", 2, b"b"]
    spare = [b"h3", 3, b"c"]
    c = Replica(Address("h3", 3), ((b"h3", b"3"),))
    topology = read_cluster_slots([[0, 5, one, spare], [6, 9, two], [10, 12, one, spare]], ASKED, 4, None)
    assert topology.masters == (
        Master(Address("h1", 1), ((0, 5), (10, 12)), 1, node_ids=("a", "c"), named_replicas=(c,)),
        Master(Address("asked", 2), ((6, 9),), 0, node_ids=("b",)),
    )
    assert (topology.epoch, topology.lists_unreachable) == (4, False)
    names = {"c": ((b"10.0.0.3", b"3"), (b"h3", b"3")), "d": ((b"10.0.0.4", b"4"),)}
    shards = Shards((("c", "a", "d", "e"), ("b", "f")), frozenset("df"), ("g",), names)
    topology = read_cluster_slots([[0, 5, one, spare], [6, 9, two]], ASKED, 4, shards)
    assert topology.masters == (
        Master(
            *(Address("h1", 1), ((0, 5),), 3, 1, ("a", "c", "d", "e")),
            named_replicas=(c._replace(names=names["c"]), Replica(None, names["d"], loading=True), Replica(None, ())),
        ),
        Master(Address("asked", 2), ((6, 9),), 1, 1, ("b", "f"), (Replica(None, (), loading=True),)),
    )
    assert (topology.lists_unreachable, topology.dead_masters) == (True, ("g",))


def test_cluster_shards_reports_replicas_and_dead_masters() -> None:
    def node(name: bytes, health: bytes = b"online") -> list[bytes]:
        return [b"id", name, b"port", 1, b"ip", b"h" + name, b"health", health]

    def shard(slots: list[int], *nodes: list[bytes]) -> list[object]:
        return [b"slots", slots, b"nodes", list(nodes)]

    assert read_cluster_shards([]) == Shards()
    names = {node: ((b"h%b" % node.encode(), b"1"),) for node in "abcd"}
    full = [shard([0, 5], node(b"a"), node(b"b", b"fail")), shard([6, 9], node(b"c"), node(b"d", b"loading"))]
    assert read_cluster_shards(full) == Shards(
        (("a", "b"), ("c", "d")), frozenset("d"), names=names, failed=frozenset("b")
    )
    alone = [shard([], node(b"e", b"fail")), shard([], node(b"f"))]  # f is a new master that has no slots yet
    assert read_cluster_shards(full + alone).dead_masters == ("e",)


def test_an_empty_host_means_the_host_that_was_asked() -> None:
    assert reported_address(b"", 1, ASKED) == reported_address(None, 1, ASKED) == Address("asked", 1)
    assert reported_address(b"?", 1, ASKED) is None
    assert read_redirect("MOVED 17 :7001", ASKED) == (17, Address("asked", 7001))
    assert read_redirect("ASK 17 ::1:7001", ASKED) == (17, Address("::1", 7001))


def test_cluster_nodes_reports_unreachable_replicas() -> None:
    def node(name: str, flags: str, master: str = "-", slots: str = "") -> str:
        return f"{name} 127.0.0.1:1@2,,shard-id=x {flags} {master} 0 0 1 connected{slots}\n"

    a = node("a", "myself,master", slots=" 0-5")
    b = node("b", "master", slots=" 6-9 [3->-c]")
    of_a = node("c", "slave,fail", "a")
    of_b = node("d", "slave", "b")
    others = node("e", "master,fail") + node("f", "master") + node("g", "handshake", "a")
    assert read_cluster_nodes(b"") == Shards()
    names = dict.fromkeys("abcdef", ((b"127.0.0.1", b"1"),))
    full = (of_b + a + b + of_a).encode()
    cut = (a + b + of_b + others).encode()
    assert read_cluster_nodes(full) == Shards(
        (("a", "c"), ("b", "d")), names={node: names[node] for node in "abcd"}, failed=frozenset("c")
    )
    assert read_cluster_nodes(cut) == Shards(
        (("a",), ("b", "d")),
        dead_masters=("e",),
        names={node: names[node] for node in "abdef"},
        failed=frozenset("e"),
        empty=frozenset(map(frozenset, "ef")),
    )


def test_a_replica_has_a_name_for_each_address() -> None:
    """Its settings decide which of them the master lists."""
    fields = [b"id", b"a", b"port", 1, b"tls-port", 2, b"ip", b"10.0.0.1"]
    fields += [b"endpoint", b"a.example", b"hostname", b"a.example"]
    shards = read_cluster_shards([[b"slots", [0, 5], b"nodes", [[*fields, b"health", b"online"]]]])
    assert shards.names["a"] == (
        *((b"10.0.0.1", b"1"), (b"10.0.0.1", b"2")),
        *((b"a.example", b"1"), (b"a.example", b"2")),
    )
    line = b"a 10.0.0.1:1@2,a.example,shard-id=x master - 0 0 1 connected 0-5\n"
    assert read_cluster_nodes(line).names["a"] == ((b"10.0.0.1", b"1"), (b"a.example", b"1"))
