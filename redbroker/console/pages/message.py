"""The page of one message, and the download of its bytes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from starlette.exceptions import HTTPException
from starlette.responses import RedirectResponse, Response
from starlette.routing import Route

from redbroker.base.errors import UsageError, raised
from redbroker.client.consumer.aborted import hide_aborted
from redbroker.console.access import Permission
from redbroker.console.context import console_of, from_console, topic_of, visitor_of
from redbroker.console.rendering import page
from redbroker.console.search.matching import EVERYTHING
from redbroker.console.search.scanning import Scan
from redbroker.console.values import shown
from redbroker.engine.log.log import Read
from redbroker.operations.records.payload import Payload
from redbroker.wire.compression import NAMES
from redbroker.wire.records import read_header

if TYPE_CHECKING:
    from starlette.requests import Request

    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.wire.records import BatchHeader, Record


FIND_S = 1.5
"""How long to look for the next message behind a gap."""
HEADERS_MAX = 500
"""Headers on the page. A message can have a million."""


class Message(NamedTuple):
    """A record, and the batch that it is stored in."""

    record: Record
    header: BatchHeader
    leader_epoch: int

    @property
    def codec(self) -> str:
        """The compression of the batch."""
        return NAMES[self.header.codec]


def place_of(request: Request) -> tuple[int, int]:
    """Return partition and offset of a URL."""
    return request.path_params["partition"], request.path_params["offset"]


async def message_at(engine: Engine, topic: Topic, partition: int, offset: int) -> Message | str:
    """Return a message, or a sentence that says why there is none."""
    if not 0 <= partition < topic.partitions:
        raise UsageError(topic.partition_error(partition))
    bound = raised((await engine.log.bounds([(topic, partition)]))[0])
    if offset < bound.log_start_offset:
        return f"The message at offset {offset} is deleted. The oldest one has offset {bound.log_start_offset} or more."
    if offset >= bound.high_watermark:
        return f"There is no message at offset {offset} yet. The next one gets offset {bound.log_end_offset}."
    if offset >= bound.last_stable_offset:
        return f"The message at offset {offset} cannot be read until open transactions end."
    result = raised((await engine.log.read([Read(topic, partition, offset, 1, committed=True)], max_bytes=1))[0])
    for stored in hide_aborted(result.batches, result.aborted):
        header = read_header(stored.batch)
        if header.control:
            return f"Offset {offset} belongs to an aborted transaction, or ends a transaction."
        if record := Payload.decompress(stored, engine.settings.frame_bytes_max).find_record(offset):
            return Message(record, header, stored.leader_epoch)
    return f"The message at offset {offset} is deleted, because a newer one has the same key."


async def message(request: Request) -> Response:
    """`/topics/NAME/messages/PARTITION/OFFSET`. With `?to=next` or `previous`, gaps in the log are skipped."""
    console = console_of(request)
    topic = await topic_of(request, Permission.READ_TOPIC)
    engine = console.engine
    partition, offset = place_of(request)
    found = await message_at(engine, topic, partition, offset)
    direction = request.query_params.get("to")
    if isinstance(found, str) and direction:
        neighbour = await _neighbour(engine, topic, partition, offset, backwards=direction == "previous")
        if neighbour is not None:
            return RedirectResponse(f"/topics/{topic.name}/messages/{partition}/{neighbour}", 303)
    may_send = visitor_of(request).changes(Permission.WRITE_TOPIC, topic.name)
    values: dict[str, Any] = {"topic": topic, "partition": partition, "offset": offset, "may_send": may_send}
    if isinstance(found, str):
        return page(request, "messages/message.html", 404, message=None, sentence=found, **values)
    return page(
        request,
        "messages/message.html",
        message=found,
        headers_max=HEADERS_MAX,
        shown=shown,
        registry_problem=await console.load_schemas([found.record]),
        key=console.shown(found.record, "key"),
        value=console.shown(found.record, "value"),
        sent="sent" in request.query_params and from_console(request),
        **values,
    )


async def _neighbour(engine: Engine, topic: Topic, partition: int, offset: int, *, backwards: bool) -> int | None:
    """Return the offset of the next message from this one on."""
    bound = raised((await engine.log.bounds([(topic, partition)]))[0])
    positions = {partition: offset + 1 if backwards else offset}
    scan = Scan(engine, topic, positions, {partition: bound}, EVERYTHING, backwards=backwards)
    found = (await scan.page(1, FIND_S)).found
    return found[0].record.offset if found else None


async def download(request: Request) -> Response:
    """`…/key`, `…/value` and `…/header/NUMBER`: the exact bytes.

    Browsers save them and never show them, so foreign HTML cannot run.
    """
    engine = console_of(request).engine
    topic = await topic_of(request, Permission.READ_TOPIC)
    partition, offset = place_of(request)
    found = await message_at(engine, topic, partition, offset)
    if isinstance(found, str):
        raise HTTPException(404, found)
    record = found.record
    part = request.path_params["part"]
    number = request.path_params.get("number", 0)
    parts = {"key": [record.key], "value": [record.value], "header": [value for _, value in record.headers]}
    data = dict(enumerate(parts.get(part, []))).get(number)
    if data is None:
        raise HTTPException(404, "There are no bytes to download.")
    headers = {
        "Content-Disposition": f'attachment; filename="{part}-{partition}-{offset}.bin"',
        "Cache-Control": "no-store",
    }
    return Response(data, media_type="application/octet-stream", headers=headers)


PATH = "/topics/{topic}/messages/{partition:int}/{offset:int}"
routes = [
    Route(PATH, message),
    Route(PATH + "/{part}", download),
    Route(PATH + "/{part}/{number:int}", download),
]
