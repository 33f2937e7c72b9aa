"""The audit log says which dead letters were resent, where to, and whether with a corrected value."""

import asyncio
from collections.abc import Iterator

import pytest

from redbroker import Connection, RedBroker, Retry
from redbroker.base.retry_topics import choose_retry_topic
from redbroker.console.pages.audit_events import build_sentence, restrict_for_team
from redbroker.engine.audit.resends import format_resend_details
from redbroker.engine.audit.stored_audit import VALUE_CHARACTERS_MAX, Part
from tests.admin.dead_letters.test_reruns import bury, create_with_record, running, succeed
from tests.support.servers import wait_until
from tests.support.teams import Teams, running_teams

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def teams(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Teams]:
    with running_teams(tmp_path_factory.mktemp("teams")) as teams:
        yield teams


def wait_for_lines(teams: Teams, topic: str, count: int) -> list[dict[str, str]]:
    """Return the audit lines about dead letters of a topic, as a team sees them, in the order of their positions."""

    async def load() -> list[dict[str, str]]:
        events = []
        async with Connection(teams.storage.url) as connection:
            for part in Part:
                lines, _ = await connection.engine.stored_audit.read(part)
                events += [fields for _, _, fields in lines if fields.get("topic") == topic and "letters" in fields]
        assert "milk" not in str(events)
        return [restrict_for_team(event, lambda permission, name: True) or {} for event in events]

    wait_until(lambda: len(asyncio.run(load())) == count)
    return sorted(asyncio.run(load()), key=lambda line: line.get("positions", ""))


def describe(line: dict[str, str]) -> tuple[str, dict[str, str]]:
    sentence = build_sentence(line)
    return "".join(text for _, text in sentence.words), sentence.details


@pytest.mark.parametrize("way", ["login", "redis"])
def test_a_resend_names_its_dead_letter_its_target_and_a_correction(teams: Teams, way: str) -> None:
    topic = f"a.{way}"
    commands = teams.user("alice") if way == "login" else teams.redis
    create_with_record(teams, topic)
    bury(teams, f"{topic}.dlq", topic, "a.billing")
    succeed(teams.redis, f"group seek a.billing --topic {topic} --to end --yes")
    succeed(commands, f"dlq resend {topic}.dlq 0:0 --yes")
    succeed(commands, f"dlq resend {topic}.dlq 0:0 --yes --force --value", teams.file("correction", "milk"))
    details = {"letters": "1", "positions": "0:0", "to": topic}
    assert dict(map(describe, wait_for_lines(teams, f"{topic}.dlq", 2))) == {
        f"resent dead letters of the topic {topic}.dlq": details,
        f"resent dead letters of the topic {topic}.dlq, 1 with a corrected value": details,
    }


def test_a_rename_moves_retries_and_resends_no_dead_letters(teams: Teams) -> None:
    create_with_record(teams, "a.mails")
    app = RedBroker(teams.storage.url)
    calls = []

    @app.topic("a.mails").subscribe(group="a.mailer", retry=Retry(attempts=2, backoff_s=300, keep_order=False))
    async def mail(value: bytes) -> None:
        calls.append(value)
        raise ConnectionError

    with running(app):
        wait_until(lambda: calls)
    succeed(teams.user("alice"), "group rename a.mailer a.notifier --yes")
    retry_topic = choose_retry_topic("a.mails", "a.mailer", 1)
    [line] = wait_for_lines(teams, retry_topic, 1)
    assert describe(line)[0] == f"moved retries of the topic {retry_topic} to a renamed group"


def test_a_long_list_of_positions_is_marked_as_incomplete_and_never_cut() -> None:
    positions = [(9_999, 10**15 + number) for number in range(100)]
    listed = format_resend_details(positions, count=100, targets=["orders"], corrected_count=0)["positions"]
    assert listed.endswith(" ...")
    assert len(listed) < VALUE_CHARACTERS_MAX
