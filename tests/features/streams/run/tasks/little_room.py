"""Lets a few records stand for a large backlog."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

from redbroker.features.streams.run.tasks import parked_records, sorted_input


@contextmanager
def little_room() -> Iterator[None]:
    """Let a task keep only four waiting records of an internal topic in memory, and park the others in pairs."""
    with mock.patch.object(sorted_input, "WAITING_MAX", 4), mock.patch.object(parked_records, "CHUNK_WEIGHT", 2):
        yield
