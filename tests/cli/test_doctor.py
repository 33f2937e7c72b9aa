"""`redbroker doctor` finds settings that can lose records."""

import asyncio
import os
import re

import pytest

from redbroker import Connection
from redbroker.engine.interface import require_redis
from tests.support.clusters import Cluster
from tests.support.command import command
from tests.support.programs import ROOT
from tests.support.reading import FIRST, append, orders
from tests.support.servers import Server, free_port, started, wait_until
from tests.support.truncation import save_log, truncate_log

pytestmark = pytest.mark.slow


def test_exit_codes_for_a_risk_a_note_and_an_unreachable_server() -> None:
    server = Server("--appendonly", "yes", "--appendfsync", "always", "--maxmemory", "100mb")
    with started([server]):
        result = command("doctor", "--storage", server.url)
        assert result.code == 0
        assert "there are no replicas" in result.out
        assert result.lines[-1] == "✓ no risk found, apart from the notes above"
        result = command("doctor", "--strict", "--storage", server.url)
        assert result.code == 3  # the note
        assert "✓" not in result.out
        assert "1 note, which --strict does not accept" in result.out
        server.command("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
        result = command("doctor", "--format", "json", "--storage", server.url)
        assert result.code == 3
        assert [finding["level"] for finding in result.json["findings"]] == ["risk", "note"]
    away = command("doctor", "--storage", f"redis://127.0.0.1:{free_port()}")
    assert away.code == 1
    assert away.err
    assert re.match(r"! critical  Redis at 127.0.0.1:\d+ does not reply", away.out)


def test_the_troubleshooting_guide_shows_real_output() -> None:
    guide = (ROOT / "docs" / "guides" / "troubleshooting.md").read_text()
    shown = guide.partition("$ redbroker doctor\n")[2].partition("```")[0].splitlines()
    server = Server("--appendonly", "yes", "--appendfsync", "always", "--maxmemory", "100mb")
    with started([server]):
        printed = command("doctor", "--storage", server.url).out.splitlines()
    assert shown
    assert [line for line in shown if line not in printed] == []


def test_json_has_all_fields_of_every_finding(valkey: Server) -> None:
    result = command("doctor", "--format", "json", "--storage", valkey.url).json
    assert result["copies_for_acks_all"] == 1
    assert result["copies_by_master"] == {valkey.address: 1}
    assert {"level", "server", "sentence", "loses", "fix"} <= set(result["findings"][0])
    assert result["findings"][0]["level"] == "risk"


def test_a_finding_on_several_servers_is_shown_once(cluster: Cluster) -> None:
    result = command("doctor", "--storage", cluster.url)
    assert result.code == 3
    assert result.out.count("appendonly is no") == 1
    [line] = [line for line in result.out.splitlines() if "appendonly is no" in line]
    assert all(node.address in line for node in cluster.nodes)
    assert result.out.splitlines()[-1] == "1 risk"
    assert "CONFIG REWRITE keeps it" in result.out
    findings = command("doctor", "--format", "json", "--storage", cluster.url).json["findings"]
    assert [each["sentence"] for each in findings].count("appendonly is no") == len(cluster.nodes)


def test_a_full_server_is_a_risk_and_one_without_a_limit_a_note() -> None:
    with Server("--appendonly", "yes") as server:
        result = command("doctor", "--storage", server.url)
        assert result.code == 0
        assert "maxmemory is not set" in result.out
        server.command("SET", "test:{meta}:filler", bytes(10_000_000))  # so the command's connection hardly counts
        used = int(server.command("INFO", "memory").decode().partition("used_memory:")[2].split()[0])
        server.command("CONFIG", "SET", "maxmemory", str(int(used / 0.9)))
        result = command("doctor", "--storage", server.url)
        assert result.code == 0
        assert result.out.lower().count("producers are slowed down") == 1
        server.command("CONFIG", "SET", "maxmemory", str(used // 2))
        result = command("doctor", "--storage", server.url)
        assert result.code == 3
        assert "of maxmemory is used" in result.out
        assert "Raise maxmemory" in result.out


def test_one_redis_that_is_down_gets_no_advice_about_replicas() -> None:
    address = f"127.0.0.1:{free_port()}"
    alone = command("doctor", "--storage", f"redis://{address}").out
    assert "does not reply" in alone
    assert "replica" not in alone
    assert "REPLICAOF" in command("doctor", "--storage", f"redis://{address},127.0.0.1:{free_port()}").out


@pytest.mark.parametrize(
    ("option", "reason", "rejected"),
    [
        (("--maxmemory", "100kb"), "of maxmemory is used", "new records"),
        (("--min-replicas-to-write", "1"), "min-replicas-to-write is 1, and 0 replicas are connected", "all writes"),
    ],
)
def test_a_server_that_rejects_writes_is_checked_before_the_first_worker_starts(
    option: tuple[str, str], reason: str, rejected: str
) -> None:
    with Server("--appendonly", "yes", *option) as server:
        result = command("doctor", "--storage", server.url)
    assert result.code == 3
    assert "no worker, app or command can start" in result.out
    assert reason in result.out
    assert f"! critical  Redis at {server.address} rejects {rejected}" in result.out


def test_servers_are_checked_even_if_the_list_of_topics_was_evicted() -> None:
    with Server("--appendonly", "yes", "--maxmemory-policy", "allkeys-lru") as server:
        assert command("topic", "create", "orders", "--storage", server.url).code == 0
        server.command("DEL", "rb:{meta}:topics")
        result = command("doctor", "--storage", server.url)
    assert result.code == 3
    assert "Redis has lost the list of topics" in result.out
    assert "critical  Redis has lost its data" in result.out
    assert "fix: restore a backup" in result.out
    assert "maxmemory-policy is allkeys-lru" in result.out  # why it was lost


def test_a_redis_that_workers_refuse_does_not_stop_the_doctor(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REDBROKER_STORAGE_DISPOSABLE", "false")
    result = command("doctor", "--storage", valkey.url)
    assert result.code == 3
    assert "appendonly is no" in result.out
    assert "CONFIG SET appendonly yes" in result.out
    assert "there are no replicas" in result.out


RECOMMENDED = (
    *("--appendonly", "yes", "--appendfsync", "always", "--maxmemory", "100mb", "--min-replicas-to-write", "0"),
    *("--repl-timeout", "10", "--repl-ping-replica-period", "2"),
)


def test_strict_accepts_the_recommended_settings_and_checks_those_of_replicas() -> None:
    master = Server(*RECOMMENDED)
    replica = Server(*RECOMMENDED, "--replicaof", f"127.0.0.1 {master.port}")
    with started([master, replica]):
        wait_until(lambda: "state=online" in master.info("slave0"), what="replica connects")
        result = command("doctor", "--strict", "--storage", master.url)
        assert result.code == 0, result.out
        replica.command("CONFIG", "SET", "repl-timeout", "60", "maxmemory", "0")
        result = command("doctor", "--strict", "--storage", master.url)
        assert result.code == 3
        assert f"{replica.address}: repl-timeout is 60" in result.out
        assert f"{replica.address}: maxmemory is not set" in result.out
        assert f"{master.address}:" not in result.out


def test_a_high_setting_is_reported_without_the_topics_that_it_applies_to(monkeypatch: pytest.MonkeyPatch) -> None:
    with Server(*RECOMMENDED) as server:
        assert command("topic", "create", "orders", "--storage", server.url).code == 0
        monkeypatch.setenv("REDBROKER_MIN_INSYNC_REPLICAS", "7")
        result = command("doctor", "--storage", server.url)
    assert "min_insync_replicas is 7, but there are 1 copies" in result.out
    assert "orders" not in result.out


def test_the_permissions_of_apps_for_the_user_of_workers_have_a_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    assert not command("doctor", "--redis-acl", "app").err
    monkeypatch.setenv("REDBROKER_STORAGE_USERNAME", "billing")
    assert command("doctor", "--redis-acl", "app").out.startswith("ACL SETUSER billing on resetkeys ")
    assert "workers cannot use it" in command("doctor", "--redis-acl", "app").err
    assert not command("doctor", "--redis-acl", "worker").err


def test_the_usual_user_of_workers_loses_no_permission(monkeypatch: pytest.MonkeyPatch) -> None:
    def apply(role: str) -> set[bytes]:
        words = command("doctor", "--redis-acl", role).out.split()
        server.command(*words)
        [rules] = [line.split() for line in server.command("ACL", "LIST") if line.split()[1].decode() == words[2]]
        return set(rules[2:])

    with Server() as server:
        app_rules = apply("app")
        monkeypatch.setenv("REDBROKER_STORAGE_USERNAME", "redbroker")
        assert apply("app") == app_rules  # as for a team without workers
        assert apply("worker") == apply("app") != app_rules


def test_the_permissions_of_voters_are_not_for_the_usual_user_of_workers(monkeypatch: pytest.MonkeyPatch) -> None:
    usual_output = command("doctor", "--redis-acl", "voter").out
    monkeypatch.setenv("REDBROKER_STORAGE_USERNAME", "redbroker")
    result = command("doctor", "--redis-acl", "voter")
    assert result.out == usual_output
    assert "these rules are for redbroker-voter" in result.err
    monkeypatch.setenv("REDBROKER_STORAGE_USERNAME", "judge")
    assert command("doctor", "--redis-acl", "voter").out == usual_output.replace("redbroker-voter", "judge", 1)


def test_a_loading_server_is_named_as_in_the_console(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REDBROKER_STORAGE_TIMEOUT_MS", "1000")
    with Server("--key-load-delay", "10000", "--loading-process-events-interval-bytes", "1024") as server:
        server.commands(*(("SET", str(number), os.urandom(1024)) for number in range(3_000)), ("SAVE",))
        server.kill()
        server.start(wait=False)
        wait_until(lambda: server.info("loading") == "1")
        result = command("doctor", "--storage", server.url)
    assert result.code in (1, 3)  # 3 if its settings could be checked
    assert "still loads its data" in result.out


def test_lost_records_are_a_risk_until_they_are_forgotten() -> None:
    async def lose_records(url: str) -> None:
        async with Connection(url) as connection:
            storage = require_redis(connection.engine).storage
            topic = await orders(connection, b"a")
            await save_log(storage, FIRST)
            await append(connection, topic, b"b", b"c")
            await truncate_log(storage, FIRST)
            await append(connection, topic, b"d")

    with Server("--appendonly", "yes", "--appendfsync", "always", "--maxmemory", "100mb") as server:
        asyncio.run(lose_records(server.url))
        result = command("doctor", "--storage", server.url)
        assert result.code == 0
        assert command("doctor", "--fail-on-losses", "--storage", server.url).code == 3
        text = " ".join(result.out.split())
        assert re.search(
            r"Redis has lost records: at least 2 offsets of 1 partition, noticed at 20[\d-]+ [\d:]+ UTC", text
        )
        assert "Problems, the worst first" in result.lines
        assert text.count("at least 2") == 1
        assert result.lines[-1] == "1 problem that needs a person"
        assert "orders:0 has lost 2 offsets from 1 on" in text
        [loss] = command("doctor", "--format", "json", "--storage", server.url).json["losses"]
        assert loss | {"time_ms": 0} == {"topic": "orders", "partition": 0, "offset": 1, "records": 2, "time_ms": 0}
        assert command("doctor", "--forget-losses", "--fail-on-losses", "--storage", server.url).code == 0
        assert "were lost" not in command("doctor", "--storage", server.url).out
