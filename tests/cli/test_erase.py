"""`redbroker topic erase`, with the password of Redis and with a Kafka login."""

import asyncio
import base64
import json
import logging
import subprocess
from collections.abc import Iterator
from uuid import UUID

import pytest

from redbroker import Producer
from redbroker.admin.erasure import erasing
from tests.support.clusters import Cluster
from tests.support.command import REDBROKER, as_json, command
from tests.support.erasure import Stored, find_in_redis, read_stored, without
from tests.support.servers import Server, wait_until
from tests.support.teams import Teams, running_teams

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def teams(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Teams]:
    with running_teams(tmp_path_factory.mktemp("teams")) as running:
        yield running


@pytest.fixture(autouse=True)
def no_handler_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(erasing, "FOLLOW_S", 0)


def send(teams: Teams, topic: str, *keys: object) -> None:
    lines = "".join(json.dumps({"key": key, "value": "street"}) + "\n" for key in keys)
    teams.redis.out(f"produce {topic} -p 0 --json --file", teams.file("records", lines))


def read_audit_log(teams: Teams) -> bytes:
    keys = teams.storage.command("KEYS", "rb-security:*:audit_[^w]*")
    return b"\n".join(entry[-1] for key in keys for _, entry in teams.storage.command("XRANGE", key, "-", "+"))


def test_it_shows_asks_erases_and_audits_without_the_key(teams: Teams, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG, logger="redbroker")
    send(teams, "orders", "annabel", "bob", "annabel")
    teams.redis.out("group seek billing --topic orders --to 1 --yes")
    counts = "2 records of orders, 0 retries, 0 dead letters and 0 delayed events"
    preview = teams.redis("topic erase orders --key annabel --dry-run")
    assert preview.out == f"dry run: erase {counts}\n"
    assert "Group billing has not handled 1 of these records" in preview.err
    assert "BGREWRITEAOF" in preview.err
    assert teams.redis.json("topic erase orders --key annabel --dry-run")["unhandled"] == {"billing": 1}
    assert "add --yes" in teams.redis.error("topic erase orders --key annabel")
    assert teams.redis.out("topic erase orders --key annabel --yes") == f"erased {counts}\n"
    wait_until(lambda: b"erase key" in read_audit_log(teams))
    assert find_in_redis(teams.storage, b"annabel") == []
    assert "annabel" not in caplog.text
    assert teams.redis.out("consume orders -k") == "bob\tstreet\n"


@pytest.mark.parametrize("option", ["--yes", "--dry-run"])
def test_a_typo_is_no_success(teams: Teams, option: str) -> None:
    send(teams, "typos", "cecilia")
    error = teams.redis.error("topic erase typos --key cecila", option)
    assert "no record of typos has this key" in error
    assert "cecila" not in error
    assert "--yes" not in error


@pytest.mark.parametrize("options", ["", "--key=", "--key-base64=", "--key a --key-base64 YQ==", "--key-base64 %"])
def test_it_needs_one_key(teams: Teams, options: str) -> None:
    assert "fix: " in teams.redis.error(f"topic erase orders --yes {options}")


def test_typed_and_binary_keys(teams: Teams) -> None:
    binary = base64.b64encode(b"\xff\0\1").decode()
    send(teams, "typed", "42", f'"{UUID(int=10)}"', '{"shop":1}', {"base64": binary}, "420")
    for option in ("--key=42", f"--key={UUID(int=10)}", '--key={"shop":1}', f"--key-base64={binary}"):
        assert teams.redis.json("topic erase typed --yes", option)["records"] == 1
    assert teams.redis.out("consume typed -k") == "420\tstreet\n"


def test_delete_on_the_topic_reaches_the_copies_of_other_teams_and_names_none(teams: Teams) -> None:
    alice = teams.user("alice")
    send(teams, "a.orders", "k0", "k1")
    teams.bury("b.secret", "a.orders", count=2)
    for group in ("a.billing", "b.hidden"):
        teams.redis.out(f"group seek {group} --topic a.orders --to 0 --yes")
    teams.user("admin").out("acl add bob -o read --topic a.orders")
    for option in ("--dry-run", "--yes"):
        assert "-o delete --topic a.orders" in teams.user("bob").error("topic erase a.orders --key k0", option)

    result = alice("topic erase a.orders --key k0 --yes --format json")
    assert (result.json["records"], result.json["dead_letters"]) == (1, 1)
    assert (result.json["unhandled"], result.json["hidden_groups"]) == ({"a.billing": 1}, 1)
    assert "b." not in result.out + result.err
    assert teams.redis.out("consume b.secret -k") == "k1\tv1\n"
    wait_until(lambda: any(b"erase key" in line and b"alice" in line for line in read_audit_log(teams).splitlines()))


def test_erased_dead_letters_are_not_resent(teams: Teams) -> None:
    teams.redis.out("topic create parcels")
    teams.bury("parcels.dlq", "parcels", count=2)
    assert teams.redis.json("topic erase parcels --key k1 --yes")["dead_letters"] == 1
    teams.redis.out("dlq resend parcels.dlq --all --yes")
    assert teams.redis.out("consume parcels -k") == "k0\tv0\n"
    erasure = teams.redis.json("topic erase parcels --key k0 --yes")
    assert (erasure["records"], erasure["dead_letters"]) == (1, 1)


async def fill(url: str, topic: str, *, partitions: int, count: int) -> None:
    """Send records of which each third is Annabel's, also a delayed one, and a dead letter."""
    headers = [("redbroker-attempt", b"3"), ("redbroker-origin", f"{topic}/0/0/1".encode())]
    async with Producer(url, compression_type="zstd", batch_size=2_000) as producer:
        keys = [b"bob" if number % 3 else b"annabel" for number in range(count)]
        for partition in range(partitions):
            await asyncio.gather(*(producer.send(topic, key * 9, key=key, partition=partition) for key in keys))
        await producer.send(topic, b"later", key=b"annabel", delay="1h")
        await producer.send(f"{topic}.dlq", b"failed", key=b"annabel", headers=headers)


def without_annabel(stored: Stored) -> Stored:
    return without(stored, lambda _, record: record.key == b"annabel")


@pytest.mark.long
def test_a_repetition_finishes_what_a_killed_command_has_left(valkey: Server) -> None:
    command("topic", "create", "orders", "-p", "2", "--storage", valkey.url)
    asyncio.run(fill(valkey.url, "orders", partitions=2, count=30_000))
    before = read_stored(valkey)
    words = ["topic", "erase", "orders", "--key", "annabel", "--yes", "--storage", valkey.url]
    with subprocess.Popen([*REDBROKER, *words]) as process:
        wait_until(lambda: valkey.command("EXISTS", "rb:{orders:1}:compacted"), timeout_s=120)
        process.kill()
    assert without_annabel(read_stored(valkey)) == without_annabel(before)
    assert as_json(*words)["dead_letters"] == 1
    assert find_in_redis(valkey, b"annabel") == []
    assert read_stored(valkey) == without_annabel(before)
    assert valkey.command("KEYS", "*:compacted") == []


@pytest.mark.long
def test_it_erases_on_all_nodes_of_a_cluster(cluster: Cluster) -> None:
    command("topic", "create", "orders", "-p", "6", "--storage", cluster.url)
    asyncio.run(fill(cluster.url, "orders", partitions=6, count=30))
    masters = [node for node in cluster.nodes if node.info("role") == "master"]
    before = [read_stored(master) for master in masters]
    erasure = as_json("topic", "erase", "orders", "--key", "annabel", "--yes", "--storage", cluster.url)
    assert (erasure["records"], erasure["dead_letters"], erasure["delayed_events"]) == (60, 1, 1)
    assert [node.address for node in cluster.nodes if find_in_redis(node, b"annabel")] == []
    assert [read_stored(master) for master in masters] == [without_annabel(stored) for stored in before]
