"""One statement marks many events."""

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import sqlalchemy as sa

from redbroker.features.outbox.inbox_marks import ID_LENGTH, Mark, insert_marks
from redbroker.features.outbox.libraries import create_database
from redbroker.features.outbox.with_sqlalchemy.connection import SqlalchemyConnection
from tests.support.outbox_service import column

pytestmark = pytest.mark.slow

SLOW_ROWS = """CREATE FUNCTION pause() RETURNS trigger
    AS 'BEGIN PERFORM pg_sleep(0.02); RETURN NEW; END' LANGUAGE plpgsql;
    CREATE TRIGGER pause BEFORE INSERT ON redbroker_inbox FOR EACH ROW EXECUTE FUNCTION pause()"""


def make_mark(name: Any, earlier: str = "", reserved: str = "") -> Mark:
    """Return a mark whose rows are named by one letter each."""
    row_id = name * ID_LENGTH
    return Mark(
        name, row_id, row_id, [letter * ID_LENGTH for letter in earlier], [letter * ID_LENGTH for letter in reserved]
    )


def mark_new(engine: sa.Engine, marks: Sequence[Mark]) -> list[Any]:
    schema = create_database(engine).schema
    with engine.begin() as db:
        return [mark.event for mark in insert_marks(schema, SqlalchemyConnection(db), marks, 1_000, is_shared=True)]


@pytest.mark.parametrize("driver", ["psycopg", "pysqlite"])
def test_each_event_is_known_by_its_own_earlier_names(engine: sa.Engine) -> None:
    assert mark_new(engine, [make_mark("p"), make_mark("u")]) == ["p", "u"]
    marks = [make_mark("a", "pq", "q"), make_mark("b", "rs", "s"), make_mark("c", "tu", "u"), make_mark("b", "rs", "s")]
    assert mark_new(engine, marks) == ["b"]
    assert column(engine, "SELECT substr(id, 1, 1) FROM redbroker_inbox ORDER BY id") == ["b", "p", "s", "u"]


def test_transactions_with_the_same_events_in_another_order_do_not_deadlock(engine: sa.Engine) -> None:
    with engine.begin() as db:
        db.exec_driver_sql(SLOW_ROWS)
    marks = [make_mark(name) for name in "abcdefgh"]
    with ThreadPoolExecutor() as threads:
        first, second = threads.map(lambda ordered: mark_new(engine, ordered), [marks, marks[::-1]])
    assert sorted(first + second) == [*"abcdefgh"]
