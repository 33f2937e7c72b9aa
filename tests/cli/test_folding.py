"""`lag`, `topic list` and `group describe` fold retry topics for people, and never for scripts."""

import asyncio
import re
from pathlib import Path

import pytest

from redbroker import Connection
from redbroker.cli.group_view import render
from redbroker.cli.output import print_page
from redbroker.cli.shared import Format
from tests.support.command import _Stream, as_json, command
from tests.support.retry_topics import TOPICS, fill_retry_topics
from tests.support.servers import Server
from tests.support.teams import running_teams

pytestmark = pytest.mark.slow


FOOTER = "2 retry topics folded; --no-fold shows all topics"


@pytest.fixture
def storage(storage: Server) -> Server:
    async def fill() -> None:
        async with Connection(storage.unix_url) as connection:
            await fill_retry_topics(connection)

    asyncio.run(fill())
    return storage


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_Stream, "isatty", lambda _: True)
    monkeypatch.setenv("COLUMNS", "200")


def read_lines(*words: str) -> list[str]:
    """Return the lines that a command prints, without styles and with single spaces."""
    plain_text = re.sub(r"\x1b\[[0-9;]*m", "", command(*words).out)
    return [" ".join(line.split()) for line in plain_text.splitlines()]


@pytest.mark.usefixtures("storage", "terminal")
def test_on_a_terminal_the_lag_of_a_topic_includes_its_retries() -> None:
    heading, _, orders, uploads, footer = read_lines("lag")
    assert heading == "group state topic lag in retries behind"
    assert orders.startswith("billing Empty orders 5 2 ")
    assert uploads.startswith("billing Empty uploads.retry-1 1 - ")
    assert footer == FOOTER


@pytest.mark.usefixtures("storage", "terminal")
def test_on_a_terminal_only_the_retry_topics_of_groups_are_folded() -> None:
    assert read_lines("topic", "list")[2:] == [
        "orders 1 billing",
        "orders.deleted.retry-1 1 -",
        "uploads.retry-1 1 -",
        FOOTER,
    ]


@pytest.mark.usefixtures("storage", "terminal")
@pytest.mark.parametrize("line", ["lag --no-fold", "lag --max 4", "topic list --no-fold", "topic list --sizes"])
def test_some_flags_show_every_topic(line: str) -> None:
    result = command(*line.split())
    assert result.code == 0
    assert "orders.billing.retry-2" in result.out
    assert "folded" not in result.out


@pytest.mark.usefixtures("storage", "terminal")
def test_json_is_never_folded() -> None:
    assert [row["topic"] for row in as_json("topic", "list")] == sorted(TOPICS)
    assert [row["lag"] for row in as_json("lag")] == [3, 2, 1, 0]
    refusal = command("lag", "--fold", "--format", "json")
    assert refusal.code == 2
    assert "fix: leave out --fold" in refusal.err


@pytest.mark.usefixtures("storage")
@pytest.mark.parametrize("line", ["lag", "topic list"])
def test_a_pipe_is_folded_only_on_request(line: str) -> None:
    assert "orders.billing.retry-2" in command(*line.split()).out
    assert read_lines(*line.split(), "--fold")[-1] == FOOTER


@pytest.mark.usefixtures("storage", "terminal")
def test_describe_folds_only_retry_topics_that_were_never_needed() -> None:
    _, _, _, *rows, footer = read_lines("group", "describe", "billing")
    assert [row.split()[0] for row in rows] == ["orders", "orders.billing.retry-1", "uploads.retry-1"]
    assert footer == "1 retry topic folded; --no-fold shows all topics"
    assert "orders.billing.retry-2" in command("group", "describe", "billing", "--no-fold").out
    assert len(as_json("group", "describe", "billing")["partitions"]) == 4


@pytest.mark.usefixtures("storage")
def test_describe_folds_a_pipe_only_on_request() -> None:
    assert "orders.billing.retry-2" in command("group", "describe", "billing").out
    assert "orders.billing.retry-2" not in command("group", "describe", "billing", "--fold").out


@pytest.mark.usefixtures("storage")
def test_folding_hides_no_problem_and_no_member(capsys: pytest.CaptureFixture[str]) -> None:
    group = as_json("group", "describe", "billing")
    orders, _, unused, _ = group["partitions"]
    group["members"] = [
        {"member": "m1", "client": "c", "host": "web", "partitions": 2, "standby": {}, "service": None, "process": None}
    ]
    unused["member"] = "m1"

    def describe_with_second_partition(**changes: object) -> str:
        group["partitions"] = [orders, unused, {**unused, "partition": 1, **changes}]
        print_page(Format.TEXT, group, lambda group: render(group, is_folded=True))
        return capsys.readouterr().out

    folded_text = describe_with_second_partition()
    assert "retry-2" not in folded_text
    assert "only retry topics  m1  web" in folded_text
    assert describe_with_second_partition(end=1, lag=1).count("retry-2") == 2
    assert describe_with_second_partition(committed=5).count("retry-2") == 2
    assert describe_with_second_partition(member=None).count("retry-2") == 2


def test_with_a_login_only_what_the_user_may_see_is_folded(tmp_path: Path) -> None:
    async def fill(storage_url: str) -> None:
        async with Connection(storage_url) as connection:
            await fill_retry_topics(connection)

    with running_teams(tmp_path) as teams:
        asyncio.run(fill(teams.storage.url))
        admin = teams.user("admin")
        admin.out("acl add alice -o describe --topic orders --topic orders.billing.retry-2 --group billing")
        admin.out("acl add bob -o describe --topic orders*")

        lag = " ".join(teams.user("alice").out("lag --fold").split())
        assert "billing Empty orders 3 0 " in lag
        assert "1 retry topic folded" in lag
        assert "1 retry topic folded" in teams.user("alice").out("topic list --fold")
        # He may not know the group.
        assert teams.user("bob").out("topic list --fold") == teams.user("bob").out("topic list")
