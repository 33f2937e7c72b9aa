"""Keeps the responses of a foreign-key join behind the changes that have caused them, if the join reads a copy.

    orders ─► Numbering ─┬─► subscription topic ─► … ─► response topic ─┬─► OrderedResponses
                         └─► copy topic ─► stored copy ─────────────────┘

In the order of time, a change reaches the copy before its response. But live and late records are processed as they
arrive, and a response that came first would be dropped as outdated. So each change gets a number, which its response
brings back. A response whose number the copy has not reached waits in a store, with the later ones for its row.

Both operators use one store that the topology does not list. Its fields begin with the name of the copy topic.
"""

from itertools import takewhile
from typing import TYPE_CHECKING, NamedTuple

import orjson

from redbroker.features.streams.run.operator import Operator
from redbroker.features.streams.run.operators.foreign_key import CHANGE_NUMBER_HEADER
from redbroker.features.streams.state.records import Records

if TYPE_CHECKING:
    from redbroker.client.values.serdes import Serde
    from redbroker.features.streams.run.context import TaskContext
    from redbroker.features.streams.run.operators.foreign_key import Responses
    from redbroker.features.streams.state.records import Headers


STORE = "rb-early-responses"


class Numbering(Operator):
    """Adds a header to each change of a table, whose number is one more than that of the change before."""

    def __init__(self, task: TaskContext, copy_topic: str) -> None:
        super().__init__()
        self._store = task.state.get_store(STORE)
        self._field = f"{copy_topic} sent".encode()

    async def process(self, records: Records) -> None:
        await self._store.load([self._field])
        last_number = int(self._store.get(self._field) or 0)
        header_column = [
            (*headers, (CHANGE_NUMBER_HEADER, b"%d" % number))
            for number, headers in enumerate(records.headers, last_number + 1)
        ]
        self._store.put(self._field, b"%d" % (last_number + len(header_column)))
        await self.forward(records._replace(headers=header_column))


class WaitingResponse(NamedTuple):
    """A stored response. JSON has no bytes, so they are Latin-1 strings. `number` is 0 if it has none."""

    number: int
    data: str
    time_ms: int
    headers: list[tuple[str, str | None]]


class OrderedResponses(Operator):
    """Wraps `Responses`, and passes it each response only when the copy has the change that it was made for."""

    def __init__(self, task: TaskContext, copy_topic: str, responses: Responses, key: Serde, response: Serde) -> None:
        super().__init__()
        responses.next = self.next
        self._responses = responses
        self._store = task.state.get_store(STORE)
        self._key = key
        self._response = response
        self._reached_field = f"{copy_topic} reached".encode()
        self._count_field = f"{copy_topic} waiting".encode()  # for how many rows responses wait
        self._row_prefix = f"{copy_topic}:".encode()

    async def process(self, records: Records) -> None:
        """Pass responses on, except those that are early or follow an early one for their row. These are stored."""
        await self._store.load([self._reached_field, self._count_field])
        reached = int(self._store.get(self._reached_field) or 0)
        records, numbers = _split_numbers(records)
        if max(numbers) <= reached and not self._store.get(self._count_field):
            await self._responses.process(records)
            return
        waiting = await self._load_waiting(records)
        are_ready = []
        for index, number in enumerate(numbers):
            row_responses = waiting[self._get_field(records, index)]
            is_ready = number <= reached and not row_responses
            if not is_ready:
                data = self._response.encode(records.values[index]) or b""
                headers = [(name, _to_string(value)) for name, value in records.headers[index]]
                row_responses.append(WaitingResponse(number, data.decode("latin-1"), records.times_ms[index], headers))
            are_ready.append(is_ready)
        self._save_waiting(waiting)
        await self._responses.process(records.select_where(are_ready))

    async def change(self, records: Records) -> None:
        """Pass on changes that the copy has stored, and then the responses that have waited for them."""
        await self._store.load([self._count_field])
        records, numbers = _split_numbers(records)
        reached = numbers[-1]
        self._store.put(self._reached_field, b"%d" % reached)
        await self._responses.change(records)
        if not self._store.get(self._count_field):
            return
        waiting = await self._load_waiting(records)
        released = []
        for index, key in enumerate(records.keys):
            row_responses = waiting[self._get_field(records, index)]
            ready = list(takewhile(lambda response: response.number <= reached, row_responses))
            del row_responses[: len(ready)]
            for response in ready:
                value = self._response.decode(response.data.encode("latin-1"))
                headers = tuple((name, _to_bytes(string)) for name, string in response.headers)
                released.append((key, value, response.time_ms, headers, records.now_ms[-1]))
        self._save_waiting(waiting)
        await self._responses.process(Records.from_rows(released))

    def _get_field(self, records: Records, index: int) -> bytes:
        """Return the field in which the responses for the row of a record wait."""
        return self._row_prefix + (self._key.encode(records.keys[index]) or b"")

    async def _load_waiting(self, records: Records) -> dict[bytes, list[WaitingResponse]]:
        """Read the responses that wait for the rows of these records, by field."""
        fields = [self._get_field(records, index) for index in range(len(records.keys))]
        await self._store.load(fields)
        waiting = {}
        for field in fields:
            waiting[field] = [WaitingResponse(*items) for items in orjson.loads(self._store.get(field) or b"[]")]
        return waiting

    def _save_waiting(self, waiting: dict[bytes, list[WaitingResponse]]) -> None:
        """Store what `_load_waiting` has returned, after it was changed, and update the count of rows."""
        row_count = int(self._store.get(self._count_field) or 0)
        for field, responses in waiting.items():
            data = orjson.dumps(list(map(tuple, responses))) if responses else None
            old_data = self._store.get(field)
            if data != old_data:
                row_count += (data is not None) - (old_data is not None)
                self._store.put(field, data)
        self._store.put(self._count_field, b"%d" % row_count if row_count else None)


def _split_numbers(records: Records) -> tuple[Records, list[int]]:
    """Return records without the header that has the number of a change, and these numbers; 0 where it is missing."""
    header_column: list[Headers] = []
    numbers = []
    for headers in records.headers:
        numbers.append(int(dict(headers).get(CHANGE_NUMBER_HEADER) or 0))
        header_column.append(tuple(header for header in headers if header[0] != CHANGE_NUMBER_HEADER))
    return records._replace(headers=header_column), numbers


def _to_string(data: bytes | None) -> str | None:
    return None if data is None else bytes(data).decode("latin-1")


def _to_bytes(string: str | None) -> bytes | None:
    return None if string is None else string.encode("latin-1")
