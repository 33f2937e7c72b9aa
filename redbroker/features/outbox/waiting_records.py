"""Reads the rows of an outbox as the records that they will become, for `redbroker check`. It changes nothing."""

import json
from collections.abc import Collection
from dataclasses import dataclass, field

from redbroker.client.types import ConsumerRecord
from redbroker.features.outbox.database import Database, Statements, describe_error
from redbroker.features.outbox.table_schema import LIST_SCHEMAS, OUTBOX_TABLES, add_schema

PAGE_ROWS = 200
READ_BYTES_MAX = 256 << 20
FIRST_ID = -(2**63)
READ_PAGE = f"""SELECT id, topic, key, value, details FROM redbroker_outbox
    WHERE topic IN ? AND id > CAST(? AS BIGINT) ORDER BY id LIMIT {PAGE_ROWS}"""
FIND_IN_SQLITE = "SELECT NULL, name FROM sqlite_master WHERE name = 'redbroker_outbox'"


@dataclass
class WaitingRecords:
    """The records of some topics in an outbox. `problems` says for each topic why others may be missing."""

    records: dict[str, list[ConsumerRecord]]
    problems: dict[str, str] = field(default_factory=dict)
    read_bytes: int = 0


async def load_waiting_records(database: Database, topics: Collection[str], records_max: int) -> WaitingRecords:
    """Read the rows for these topics, also of tenants. A topic has more than `records_max` if some are left out."""
    waiting = WaitingRecords({topic: [] for topic in topics})
    sql = Statements(database)
    try:
        # Before the first migration, there is no table.
        for schema, _ in await sql.run(LIST_SCHEMAS if database.dialect == "postgresql" else FIND_IN_SQLITE):
            await _read_table(sql, add_schema(READ_PAGE, OUTBOX_TABLES, schema), waiting, records_max)
    except Exception as error:
        waiting.problems = dict.fromkeys(topics, f"The database of the outbox fails: {describe_error(error)}")
    finally:
        await sql.close()
        if database.is_async:  # the connections of an async engine belong to this loop
            await database.drop_pooled_connections()
    return waiting


async def _read_table(sql: Statements, read_page: str, waiting: WaitingRecords, records_max: int) -> None:
    last_id = FIRST_ID
    while topics := [topic for topic, records in waiting.records.items() if len(records) <= records_max]:
        if waiting.read_bytes > READ_BYTES_MAX:
            waiting.problems |= dict.fromkeys(topics, "The outbox is too large to read all of it.")
            return
        rows = await sql.run(read_page, [topic for topic in topics if topic not in waiting.problems], last_id)
        for _, topic, key, value, details in rows:
            waiting.read_bytes += len(key or b"") + len(value or b"") + len(details)
            _add_row(waiting, topic, key, value, details)
        if len(rows) < PAGE_ROWS:
            return
        last_id = rows[-1][0]


def _add_row(waiting: WaitingRecords, topic: str, key: bytes | None, value: bytes | None, details: str) -> None:
    fields = json.loads(details)
    if fields.get("schemas"):  # to get the id, the check would have to register the schema
        waiting.problems[topic] = "Events in the outbox get the id of their schema only when they are sent."
        return
    headers = [(name, None if data is None else data.encode("latin-1")) for name, data in fields["headers"]]
    key = None if key is None else bytes(key)
    value = None if value is None else bytes(value)
    waiting.records[topic].append(ConsumerRecord(topic, -1, -1, 0, key, value, headers))
