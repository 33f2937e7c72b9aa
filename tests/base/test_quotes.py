"""Names and values that have a quote or space too many."""

import pytest

from redbroker.admin.names import check_unquoted, parse_user_name
from redbroker.base.errors import UsageError
from redbroker.base.quotes import strip_quotes
from redbroker.cli.shared import parse_pairs
from redbroker.settings.config import Settings


@pytest.mark.parametrize("name", ["ann ", "ann\n", "'ann'", "“ann”", "ann\u00a0", '"ann "'])
def test_a_new_name_has_no_quotes_or_spaces_around_it(name: str) -> None:
    with pytest.raises(UsageError, match=r"fix: ann$"):
        check_unquoted(name, "user create")


def test_names_and_values_as_people_write_them(monkeypatch: pytest.MonkeyPatch) -> None:
    assert parse_pairs(["retention.ms = 7d", "a=b = c", "b= c"], "--set") == {
        "retention.ms": "7d",
        "a": "b = c",
        "b": " c",
    }
    assert [parse_user_name(each) for each in ("ann", "User:ann", "user:ann")] == ["ann"] * 3
    assert [strip_quotes(each) for each in ("“a”", "‘a’", '"a"', "“a", '"', "")] == ["a", "a", "a", "“a", '"', ""]
    monkeypatch.setenv("REDBROKER_STORAGE_URL", "“Redis://Host:1/Name”")
    monkeypatch.setenv("REDBROKER_SUPER_USERS", "user:ann; User: bob")
    settings = Settings()
    assert (settings.storage_url, settings.super_users) == ("redis://Host:1/Name", ("User:ann", "User:bob"))


def test_quotes_around_a_value_do_not_belong_to_it() -> None:
    assert [strip_quotes(each) for each in ("'a'", '"a b"', '""')] == ["a", "a b", ""]
    assert [strip_quotes(each) for each in ("'a", '"', "a'b'")] == ["'a", '"', "a'b'"]
