"""What the simulated Redis adds to that of `app.test()` is as on a real server."""

import hashlib
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import hiredis

from redbroker.engine.storage import parse_info
from tests.simulation.network import encoded
from tests.simulation.redis import GROWING, WRITES, Redis
from tests.support.clusters import a_master, in_step
from tests.support.servers import Server

WRITING = {
    b"DEL": "DEL h",
    b"EXPIRE": "EXPIRE h 99",
    b"HDEL": "HDEL h f",
    b"HINCRBY": "HINCRBY h n 1",
    b"HSET": "HSET h f 1",
    b"HSETNX": "HSETNX h g 1",
    b"LPOP": "LPOP l",
    b"LTRIM": "LTRIM l 0 0",
    b"PERSIST": "PERSIST h",
    b"PEXPIRE": "PEXPIRE h 99000",
    b"RENAME": "RENAME s t",
    b"RPUSH": "RPUSH l a",
    b"SET": "SET s 1",
    b"UNLINK": "UNLINK h",
    b"XADD": "XADD x 1-1 f v",
    b"XTRIM": "XTRIM x MINID 5",
    b"ZADD": "ZADD z 1 a",
    b"ZREM": "ZREM z a",
    b"ZREMRANGEBYRANK": "ZREMRANGEBYRANK z 0 0",
    b"ZREMRANGEBYSCORE": "ZREMRANGEBYSCORE z 0 0",
}
GROW = "return redis.call('HSET', 'h', 'f', 1)"


@dataclass
class Client:
    written: int = 0

    def reply(self, value: Any) -> None:
        raise AssertionError("it has no subscription")


def simulated(redis: Redis, client: Client, *words: str) -> Any:
    reader = hiredis.Reader()
    reader.feed(encoded(redis.answer(client, [each.encode() for each in words])))
    return reader.gets()


def real_reply(server: Server, *words: str) -> Any:
    try:
        return server.command(*words)
    except hiredis.ReplyError as error:
        return error


def kind(reply: Any) -> Any:
    return str(reply).split()[0] if isinstance(reply, Exception) else reply


def test_a_full_server_rejects_the_same_commands_and_scripts() -> None:
    assert WRITING.keys() == WRITES >= GROWING
    commands = [
        *(each.split() for each in WRITING.values()),
        ["EVAL", GROW, "0"],
        ["EVAL", "#!lua\nreturn 1", "0"],
        ["EVAL", f"redis.call('HDEL', 'h', 'none') {GROW}", "0"],
        ["EVALSHA", hashlib.sha1(b"other").hexdigest(), "0"],
    ]
    redis = Redis()
    client = Client()
    with Server() as server:
        server.command("SET", "s", 1)
        simulated(redis, client, "SET", "s", "1")
        server.command("CONFIG", "SET", "maxmemory", 1)
        redis.used_share = 1
        real = [kind(real_reply(server, *each)) for each in commands]
    assert [kind(simulated(redis, client, *each)) for each in commands] == real
    assert real.count("OOM") == len(GROWING) + 2


def test_wait_covers_only_commands_of_its_connection_that_have_changed_something() -> None:
    commands = [("HGET", "h", "f"), ("EVAL", "return redis.call('HDEL', 'h', 'none')", "0"), ("HSET", "h", "f", "1")]
    redis = Redis()
    redis.stop_confirming()
    simulated(redis, Client(), "HSET", "h", "f", "1")
    with a_master() as (master, replica):
        in_step(master)
        replica.stop()
        master.command("HSET", "h", "f", 1)
        real = [master.commands(each, ("WAIT", 1, 50))[1] for each in commands]
        replica.cont()
    found = []
    for each in commands:
        simulated(redis, client := Client(), *each)
        found.append(redis.confirmed(client))
    assert found == real == [1, 1, 0]


def test_a_failover_loses_what_the_replica_lacks_and_the_scripts() -> None:
    redis = Redis()
    client = Client()
    sha = simulated(redis, client, "SCRIPT", "LOAD", GROW).decode()
    simulated(redis, client, "XADD", "x", "1-1", "f", "kept")
    before = simulated(redis, client, "INFO").partition(b"master_replid:")[2]
    redis.stop_copying()
    simulated(redis, client, "XADD", "x", "1-2", "f", "lost")
    redis.promote()
    assert simulated(redis, client, "XRANGE", "x", "-", "+") == [[b"1-1", [b"f", b"kept"]]]
    assert kind(simulated(redis, client, "EVALSHA", sha, "0")) == "NOSCRIPT"
    assert before not in simulated(redis, client, "INFO")


def test_a_restart_returns_to_the_snapshot_with_a_new_replication_id_each_time() -> None:
    def read_state(command: Callable[..., Any]) -> tuple[bytes, str]:
        return command("GET", "s"), parse_info(command("INFO", "replication"))["master_replid"]

    def go_back_twice(command: Callable[..., Any], save: Callable[[], Any], restart: Callable[[], Any]) -> Any:
        command("SET", "s", "saved")
        save()
        states = [read_state(command)]
        for _ in range(2):
            command("SET", "s", "lost")
            restart()
            states.append(read_state(command))
        return [value for value, _ in states], len({replication_id for _, replication_id in states})

    redis = Redis(has_replica=False)
    with Server("--appendonly", "no") as server:

        def restart_server() -> None:
            server.kill()
            server.start()

        real = go_back_twice(server.command, partial(server.command, "SAVE"), restart_server)
    assert go_back_twice(partial(simulated, redis, Client()), redis.save, redis.restart) == real == ([b"saved"] * 3, 3)
