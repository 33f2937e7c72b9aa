"""Metrics of the Redis masters."""

from redbroker.broker.metrics.redis import parse_replica_offsets, write_masters
from redbroker.engine.health.status import MasterStatus
from redbroker.metrics import Text


def test_the_offset_of_each_replica_is_read() -> None:
    info = {
        "master_repl_offset": "100",
        "slave0": "ip=1,port=1,state=online,offset=90,lag=0",
        "slave1": "ip=2,port=2,state=online,offset=40,lag=1",
    }
    assert parse_replica_offsets(info) == {"1:1": 90, "2:2": 40}


def test_one_worker_exports_the_memory_of_a_master_and_all_export_its_response_time() -> None:
    masters = {
        "a:1": MasterStatus(0.5, {"used_memory": "7"}),
        "b:1": MasterStatus(0.25, {"used_memory": "8"}),
        "c:1": None,
    }
    text = Text()
    write_masters(text, masters, ["b:1", "c:1"], {"b:1": "snapshot"})
    lines = set(text.lines)
    assert 'redbroker_redis_memory_used_bytes{node="b:1"} 8.0' in lines
    assert not [line for line in lines if line.startswith('redbroker_redis_memory_used_bytes{node="a:1"}')]
    assert [line for line in text.lines if line.startswith("redbroker_redis_rejects_writes")] == [
        'redbroker_redis_rejects_writes{node="a:1"} 0',
        'redbroker_redis_rejects_writes{node="b:1",reason="snapshot"} 1',
        'redbroker_redis_rejects_writes{node="c:1"} 0',
    ]
    assert {'redbroker_redis_node_up{node="c:1"} 0', 'redbroker_redis_answer_seconds{node="a:1"} 0.5'} <= lines
