"""What the manual shows keeps working, unless CHANGELOG.md says what users must do."""

from typing import Any

import pytest

from tests.interface.breaks import breaks, name_of
from tests.interface.lists import LISTS, broken, path_of
from tests.interface.manual import is_shown
from tests.interface.sdk import _assigned, sdk

HELP = """
Programs, scripts, dashboards or other versions that use this would fail. Fix: keep it. Or, if users gain by the change,
add their upgrade step to CHANGELOG.md, and run `python -m tests.interface`."""


@pytest.mark.parametrize("name", LISTS)
def test_all_that_users_rely_on_is_there(name: str) -> None:
    problems = broken(name, LISTS[name]())
    assert not problems, "\n".join(problems) + HELP


def test_each_name_of_the_sdk_in_the_reference_is_listed() -> None:
    listed_names = {name_of(line) for line in path_of("sdk").read_text().splitlines()}
    new_names = {name_of(line) for line in sdk()} - listed_names
    assert not new_names, (
        f"The reference shows {sorted(new_names)}. Fix: if they are not meant for users, begin their names with an"
        " underscore. Otherwise run `python -m tests.interface`."
    )


@pytest.mark.parametrize(
    ("name", "line", "expected"),
    [
        ("settings", "REDBROKER_STORAGE_URL: {str}", True),
        ("settings", "REDBROKER_TORAGE_UR: {str}", False),
        ("kafka", "broker log.retention.ms: LONG = 1", True),
        ("kafka", "broker never.mentioned: LONG = 1", False),
        ("kafka", "topic never.mentioned: LONG = 1", True),
        ("deployment", "alert RedisDown", True),
        ("deployment", "alert NeverMentioned", False),
        ("deployment", "docker-compose.yml volumes never-mentioned", True),
        ("storage", "key rb:never-mentioned", True),
    ],
)
def test_a_list_gets_only_stored_names_and_those_of_the_manual(name: str, line: str, expected: bool) -> None:
    assert is_shown(name, line) == expected


def test_what_a_constructor_sets_on_other_objects_is_not_a_field() -> None:
    class Meddler:
        def __init__(self, other: Any) -> None:
            self.own = Exception()
            self.own.nested = 1
            other.own = ValueError()
            other.foreign = 1

    assert _assigned(Meddler.__init__) == {"own": "Exception"}


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("seek(name)", "seek(name, offsets=None, *, timeout_ms=5)"),
        ("seek(name, offsets)", "seek(name, offsets=None)"),
        ("seek(name, *, by)", "seek(name, by, **more)"),
        ("Aborted: {Exception}", "Aborted: {Exception, KafkaError}"),
        ("PORT: {workers} {int} = 9092", "PORT: {SDK, workers} {None, int} = 9092"),
        ("WAIT: {int} = 5 from 1 to 9", "WAIT: {int} = 5 from 0"),
        ("topic create --to: int required", "topic create --to: int"),
        ("topic create", "topic create\ntopic create -p: int"),
        ("topic create", "topic create\ntopic copy\ntopic copy [1]: TOPIC str required"),
    ],
)
def test_an_addition_is_accepted(old: str, new: str) -> None:
    assert list(breaks(old.splitlines(), new.splitlines())) == []


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ("seek(name)", "find(name)", "seek() is gone"),
        ("seek(name)", "seek(name, offsets)", "offsets is required"),
        ("seek(name=None)", "seek(name)", "name is required"),
        ("seek(name, offsets)", "seek(offsets, name)", "name is no longer argument 1"),
        ("seek(name, by=1)", "seek(name, *, by=1)", "by is no longer argument 2"),
        ("seek(name, *, by=1)", "seek(name, **more)", "by is no longer a keyword"),
        ("seek(name)", "seek(group)", "name is no longer a keyword"),
        ("seek(by=1)", "seek(by=2)", "the default of by was 1, and is 2"),
        ("seek(*names)", "seek(names=())", "no longer accepts *names"),
        ("seek() -> await None", "seek() -> None", "it returned 'await None'"),
        ("Aborted: {Exception, KafkaError}", "Aborted: {Exception}", "Aborted has changed"),
        ("PORT: {int} = 9092", "PORT: {int} = 9093", "PORT has changed"),
        ("PORT: {int} = 9092", "PORT: {str} = 9092", "PORT has changed"),
        ("WAIT: {int} = 5 from 1", "WAIT: {int} = 5 from 2", "WAIT has changed"),
        ("WAIT: {int} = 5", "WAIT: {int} = 5 to 9", "WAIT has changed"),
        ("topic create\ntopic create -p: int", "topic create", "topic create -p is gone"),
        ("topic create", "topic create\ntopic create --to: int required", "topic create --to is new and required"),
    ],
)
def test_a_change_that_breaks_programs_is_reported(old: str, new: str, problem: str) -> None:
    assert problem in "\n".join(breaks(old.splitlines(), new.splitlines()))
