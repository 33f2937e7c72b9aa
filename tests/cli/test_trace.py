"""`redbroker trace`, over Redis and with a Kafka login."""

import asyncio
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from redbroker import Consumer, Producer, RedBroker, Retry
from redbroker.admin.trace.lines import DONE_MEANING
from redbroker.client.remote import channel
from tests.support.command import as_json, command, failure
from tests.support.servers import Server
from tests.support.teams import Teams, running_teams
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("storage")]


def produce(folder: Path, topic: str, lines: str, *options: str) -> None:
    (folder / "lines").write_text(lines)
    assert command("produce", topic, "-p", "0", "-k", ":", "--file", str(folder / "lines"), *options).code == 0


async def run_shop(url: str, handled: list[str], *, is_broken: bool, repeat_count: int = 1) -> None:
    """Run billing and shipping until both have got an order. The broken shop also sends that order."""
    app = RedBroker(url)
    orders = app.topic("orders", value=str, key=str, partitions=1)

    @orders.subscribe(group="billing")
    async def bill(order: str) -> None:
        handled.append("billing")

    @orders.subscribe(group="shipping", retry=Retry(attempts=1), dlq="orders.dlq")
    async def ship(order: str) -> None:
        handled.append("shipping")
        if is_broken:
            raise ValueError("no address")

    expected_count = 2 if is_broken else 2 + repeat_count
    async with app:
        if is_broken:
            await orders.send("two books", key="order-7")
        await until(lambda: len(handled) >= expected_count)


def test_a_dead_letter_whose_record_was_handled_again_is_to_be_dismissed(storage: Server) -> None:
    handled: list[str] = []
    asyncio.run(run_shop(storage.unix_url, handled, is_broken=True))
    asyncio.run(send_again(storage.unix_url))
    asyncio.run(run_shop(storage.unix_url, handled, is_broken=False, repeat_count=2))
    [repair] = [line for line in command("trace", "order-7").lines if "repair:" in line]
    assert repair == "    repair: redbroker dlq dismiss orders.dlq 0:0"
    assert command(*shlex.split(repair)[2:], "--yes").code == 0
    [record] = as_json("trace", "order-7")["records"]
    assert [row["state"] for row in record["groups"]] == ["done", "done"]


async def send_again(url: str) -> None:
    """Send the order again as a Kafka client does: with the headers of its dead letter, which stays open."""
    async with Consumer("orders.dlq", storage=url, auto_offset_reset="earliest") as consumer:
        letter = await anext(aiter(consumer))
    async with Producer(url) as producer:
        await producer.send("orders", letter.value, key=letter.key, headers=letter.headers)


def test_a_trace_shows_the_group_that_has_failed_and_its_command_repairs_it(storage: Server) -> None:
    handled: list[str] = []
    asyncio.run(run_shop(storage.unix_url, handled, is_broken=True))
    lines = command("trace", "order-7").lines
    assert lines[0].endswith("  orders:0:0")
    source_lines = [line.strip() for line in Path(__file__).read_text().splitlines()]
    line_number = source_lines.index('raise ValueError("no address")') + 1
    location = f"test_trace.py:{line_number} in ship"
    assert f"raised at  {location}" in command("dlq", "show", "orders.dlq").lines
    assert lines[1:7] == [
        "  two books",
        "  billing   done",
        "  shipping  dead       1 failed attempt; ValueError: no address",
        f"    at:     {location}",
        "    see:    redbroker dlq show orders.dlq 0:0",
        "    repair: redbroker dlq retry orders.dlq 0:0",
    ]
    assert lines.count(f"done: {DONE_MEANING}") == 1
    [record] = as_json("trace", "order-7")["records"]
    assert record["groups"][1] == {
        "group": "shipping",
        "state": "dead",
        "attempts": 1,
        "error": "ValueError: no address",
        "error_location": location,
        "detail": None,
        "repair_warning": None,
        "resend_command": None,
        "due_ms": None,
        "corrected_value": None,
        "retry": None,
        "dead_letter": {"topic": "orders.dlq", "partition": 0, "offset": 0},
    }

    _, repair = lines[6].split("redbroker ")
    result = command(*shlex.split(repair), "--yes")
    assert result.code == 0, result
    asyncio.run(run_shop(storage.unix_url, handled, is_broken=False))
    [record] = as_json("trace", "order-7")["records"]
    assert [group["state"] for group in record["groups"]] == ["done", "done"]
    assert sorted(handled) == ["billing", "shipping", "shipping"]


def test_a_delayed_job_is_shown_with_its_id(storage: Server) -> None:
    async def send_job() -> str:
        app = RedBroker(storage.unix_url)
        mails = app.queue("mails", value=str)
        async with app.sending():
            job = await mails.send("remind of order-7", delay="2h")
        return job.id

    job_id = asyncio.run(send_job())
    lines = command("trace", "order-7").lines
    assert lines[-2].startswith("the values of records were not searched")
    assert lines[0].endswith(f"  mails  job {job_id}")
    assert lines[2].startswith("  mails  delayed    due 2")
    [record] = as_json("trace", "order-7", "--values")["records"]
    assert record["job"] == {"queue": "mails", "id": job_id, "function": None}


def test_json_has_each_record_and_how_far_the_search_has_looked(tmp_path: Path) -> None:
    produce(tmp_path, "orders", "other:x\n7:seven\n")
    produce(tmp_path, "mails", "ann:hello\n", "-Horder=7")
    produce(tmp_path, "invoices", 'a:{"order":7}\n')
    document = as_json("trace", "7")
    order, mail = document.pop("records")
    assert order == {
        "topic": "orders",
        "partition": 0,
        "offset": 1,
        "timestamp": order["timestamp"],
        "key": "7",
        "value": "seven",
        "headers": [],
        "found_in": "key",
        "origin": {"topic": "orders", "partition": 0, "offset": 1, "timestamp": order["timestamp"]},
        "job": None,
        "delayed_event": None,
        "groups": [],
    }
    assert (mail["topic"], mail["found_in"]) == ("mails", "header order")
    assert document == {
        "finished": True,
        "searched_values": False,
        "outboxes_behind": [],
        "cursor": None,
        "searched_topics": 3,
        "searched_records": 4,
        "unsearched_records": 0,
        "searched_back_to_ms": None,
        "unreadable_topics": [],
        "warnings": [],
        "done_means": DONE_MEANING,
    }
    assert [record["found_in"] for record in as_json("trace", "7", "--values")["records"]][2:] == ["value"]


def test_a_trace_that_runs_out_of_time_says_so_and_can_go_on(tmp_path: Path) -> None:
    for lines in ("7:oldest\n", f"other:{Random(0).randbytes(50_000).hex()}\n" * 30, "7:newest\n"):
        produce(tmp_path, "orders", lines)
    lines = command("trace", "7", "--seconds", "0").lines
    assert "  newest" in lines
    assert "  oldest" not in lines
    assert lines[-2].startswith("searched only ")
    assert " of 32 offsets in 1 topic, all back to " in lines[-2]
    _, options = lines[-1].split("to go on, add: ")
    lines = command("trace", "7", *options.split()).lines
    assert lines.index("  oldest") < lines.index("  newest")
    assert lines[-1] == "searched 32 offsets in 1 topic, back to the oldest"
    assert "another trace" in failure(2, "trace", "8", *options.split())


def test_a_key_with_many_records_has_several_pages(tmp_path: Path) -> None:
    produce(tmp_path, "orders", "7:x\n" * 520)
    first_page = as_json("trace", "7")
    second_page = as_json("trace", "7", "--continue", first_page["cursor"])
    assert [record["offset"] for record in second_page["records"] + first_page["records"]] == list(range(520))
    assert len(first_page["records"]) == 500


def test_an_empty_result_names_the_storage_and_the_search_in_values() -> None:
    lines = command("trace", "7").lines
    assert lines[0] == "nothing found"
    assert lines[1].startswith("storage: ")
    assert lines[-2].endswith("add: --values")
    assert "nothing to trace" in failure(2, "trace", "")


def test_strings_of_users_stay_text(tmp_path: Path) -> None:
    produce(tmp_path, "orders", "(a+:\x1b[2J[red]\n")
    produce(tmp_path, "mails", "ann:x\n", "-H\x1b[2J\nforged=(a+")
    output = command("trace", "(a+").out
    assert "\x1b" not in output
    assert "  \\x1b[2J[red]\n" in output
    assert "found in header \\x1b[2J\\nforged\n" in output


@pytest.fixture
def teams(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Teams]:
    monkeypatch.delenv("REDBROKER_STORAGE_URL")
    with running_teams(tmp_path) as running:
        yield running


def test_a_trace_finds_what_it_finds_over_redis_but_only_in_topics_that_the_user_may_read(teams: Teams) -> None:
    others = "".join(f"other:{Random(seed).randbytes(25_000).hex()}\n" for seed in range(40))
    lines = teams.file("parcels", f"parcel-7:oldest\n{others}parcel-7:newest\n")
    for topic in ("a.parcels", "b.parcels", "visible.parcels"):
        teams.redis.out(f"produce {topic} -p 0 -k : --file {lines}")
    teams.user("admin").out("acl add alice -o describe --topic visible.parcels")
    all_records = teams.redis.json("trace parcel-7")["records"]
    assert len(all_records) == 6

    document = teams.user("alice").json("trace parcel-7")
    assert document["records"] == [record for record in all_records if record["topic"] == "a.parcels"]
    assert document["finished"]
    assert document["unreadable_topics"] == ["visible.parcels"]
    output = teams.user("alice").out("trace parcel-7")
    assert "you lack the permission Read: visible.parcels" in output
    assert "b.parcels" not in output


def test_a_trace_that_can_read_no_partition_does_not_say_nothing_found(
    teams: Teams, monkeypatch: pytest.MonkeyPatch
) -> None:
    lines = teams.file("parcels", "parcel-7:sent\n")
    teams.redis.out(f"produce a.parcels -p 0 -k : --file {lines}")
    monkeypatch.setattr(channel, "CLIENT_ID", "another")  # so a worker lists only Kafka's APIs
    result = teams.user("alice")("trace parcel-7")
    assert result.code == 1
    assert result.lines[0] == "no record could be searched"
    assert "a.parcels:0 cannot be read" in result.out


def test_a_trace_says_nothing_found_only_if_the_user_may_read_a_record(teams: Teams) -> None:
    lines = teams.file("parcels", "parcel-7:sent\n")
    teams.redis.out(f"produce visible.parcels -p 0 -k : --file {lines}")
    teams.user("admin").out("acl add alice -o describe --topic visible.parcels")
    assert teams.user("alice").out("trace parcel-7").startswith("no record could be searched\n")

    other_lines = teams.file("others", "parcel-8:sent\n")
    teams.redis.out(f"produce a.parcels -p 0 -k : --file {other_lines}")
    assert teams.user("alice").out("trace parcel-7").startswith("nothing found\n")


def test_a_trace_shows_the_corrected_value_only_for_the_group_that_has_got_it(storage: Server, tmp_path: Path) -> None:
    handled: list[str] = []
    asyncio.run(run_shop(storage.unix_url, handled, is_broken=True))
    (tmp_path / "value").write_text("three books")
    assert command("dlq", "retry", "orders.dlq", "0:0", "--value", str(tmp_path / "value"), "--yes").code == 0
    asyncio.run(run_shop(storage.unix_url, handled, is_broken=False))
    lines = command("trace", "order-7").lines
    assert lines[3].split()[:2] == ["shipping", "done"]
    assert lines[4] == "    with the corrected value: three books"
    [record] = as_json("trace", "order-7")["records"]
    assert [row["corrected_value"] for row in record["groups"]] == [None, "three books"]


def test_grep_finds_a_text_behind_the_escapes_of_json(tmp_path: Path) -> None:
    assert command("topic", "create", "cities", "-p", "1").code == 0
    values = [r'"K\u00f6ln"', r'"K\u00F6ln"', r'"K\\u00f6ln"', r'"\ud83d\ude00\/"']
    produce(tmp_path, "cities", "".join(f"k:{value}\n" for value in values))
    for expression, found in (("ö", values[:2]), ("😀/", values[3:]), (r"K\\u00f6", [values[0], values[2]])):
        assert command("consume", "cities", "--grep", expression).lines == found


def test_the_timer_of_grep_does_not_kill_a_process_that_exits() -> None:
    program = "from redbroker.cli import grep; grep.TICK_S = 0.001; grep.Grep('a')"
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0
