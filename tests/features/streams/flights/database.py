"""Puts the records of a feed into SQLite, which computes what a program must show.

Each topic is a table with the fields of its values, and these columns:

    key       the key of the record
    round     when the app can first see the record. It is 0 for all records of a backlog
    part      the partition of the key
"""

import sqlite3
from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

from redbroker.wire.partitioner import choose_partition
from tests.features.streams.flights.data import HOUR_MS, MINUTE_MS, Record
from tests.features.streams.flights.feeds import Feed, Rounds

PARTITIONS = 4
"""The default of a topic."""
TIME_ZONE = "America/New_York"
UNITS = {"minute": MINUTE_MS, "hour": HOUR_MS}
"""The parameters of all queries."""


def create_database(feed: Feed, rounds: Rounds) -> sqlite3.Connection:
    database = sqlite3.connect(":memory:")
    database.create_function("midnight", 2, find_midnight_ms)
    for number, records in rounds.items():
        for record in records:
            insert_record(database, record, round_number=number if feed.pace == "live" else 0)
    return database


def insert_record(database: sqlite3.Connection, record: Record, *, round_number: int) -> None:
    partition = None if record.key is None else choose_partition(record.key.encode(), PARTITIONS)
    row = {"key": record.key, "round": round_number, "part": partition, **record.value}
    database.execute(f"CREATE TABLE IF NOT EXISTS {record.topic} ({', '.join(row)})")
    database.execute(f"INSERT INTO {record.topic} VALUES ({', '.join(f':{column}' for column in row)})", row)


def find_midnight_ms(time_ms: int, days_later: int) -> int:
    """Return the start of the day of a time in New York, or of a later day."""
    moment = datetime.fromtimestamp(time_ms / 1000, ZoneInfo(TIME_ZONE))
    midnight = moment.replace(hour=0, minute=0, second=0, microsecond=0) + timedelta(days=days_later)
    return int(midnight.timestamp() * 1000)
