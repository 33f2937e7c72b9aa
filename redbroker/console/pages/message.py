"""The page of one message, and the download of its bytes."""

from typing import TYPE_CHECKING, Any, NamedTuple

from starlette.exceptions import HTTPException
from starlette.responses import RedirectResponse, Response
from starlette.routing import Route

from redbroker.admin.records.payload import Payload
from redbroker.base.errors import UsageError, value_or_raise
from redbroker.client.consumer.aborted import hide_aborted
from redbroker.console.access import Permission
from redbroker.console.colours import colour_content
from redbroker.console.context import get_console, get_user, is_from_console, load_topic
from redbroker.console.pages.trace import build_key_trace_url
from redbroker.console.rendering import render_page
from redbroker.console.search.matching import EVERYTHING
from redbroker.console.search.scanning import Scan
from redbroker.console.values import display_bytes
from redbroker.engine.log.log import Read
from redbroker.wire.compression import CODEC_NAMES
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
    batch: Payload

    @property
    def codec(self) -> str:
        """The compression of the batch."""
        return CODEC_NAMES[self.header.codec]


def get_partition_and_offset(request: Request) -> tuple[int, int]:
    """Return partition and offset of a URL."""
    return request.path_params["partition"], request.path_params["offset"]


async def read_message(engine: Engine, topic: Topic, partition: int, offset: int) -> Message | str:
    """Return the message at an offset, or as a string the reason why it cannot be shown.

    Only committed messages are read. Raise `UsageError` if the partition does not exist.
    """
    if not 0 <= partition < topic.partitions:
        raise UsageError(topic.partition_error(partition))
    [bound_or_error] = await engine.log.bounds([(topic, partition)])
    bound = value_or_raise(bound_or_error)
    if offset < bound.log_start_offset:
        return f"The message at offset {offset} is deleted. The oldest one has offset {bound.log_start_offset} or more."
    if offset >= bound.high_watermark:
        return f"There is no message at offset {offset} yet. The next one gets offset {bound.log_end_offset}."
    if offset >= bound.last_stable_offset:
        return f"The message at offset {offset} cannot be read until open transactions end."
    read = Read(topic, partition, offset, max_bytes=1, committed=True)  # exactly one batch, whatever its size
    [result_or_error] = await engine.log.read([read], max_bytes=1)
    result = value_or_raise(result_or_error)
    for stored in hide_aborted(result.batches, result.aborted):
        header = read_header(stored.batch)
        if header.control:
            return f"Offset {offset} belongs to an aborted transaction, or ends a transaction."
        batch = Payload.decompress(stored, engine.settings.frame_bytes_max)
        if record := batch.find_record(offset):
            return Message(record, header, stored.leader_epoch, batch)
    return f"The message at offset {offset} is deleted, because a newer one has the same key."


async def show_message(request: Request) -> Response:
    """Show one message, or why there is none: `/topics/NAME/messages/PARTITION/OFFSET`.

    With `?to=next` or `previous`, a gap in the log redirects to the nearest message in this direction.
    """
    console = get_console(request)
    topic = await load_topic(request, Permission.READ_TOPIC)
    engine = console.engine
    partition, offset = get_partition_and_offset(request)
    message_or_reason = await read_message(engine, topic, partition, offset)
    direction = request.query_params.get("to")
    if isinstance(message_or_reason, str) and direction:
        neighbour = await _find_neighbour_offset(engine, topic, partition, offset, backwards=direction == "previous")
        if neighbour is not None:
            return RedirectResponse(f"/topics/{topic.name}/messages/{partition}/{neighbour}", 303)
    may_send = get_user(request).may_change(Permission.WRITE_TOPIC, topic.name)
    page_values: dict[str, Any] = {"topic": topic, "partition": partition, "offset": offset, "may_send": may_send}
    page_values["may_rerun"] = get_user(request).may_change(Permission.READ_TOPIC, topic.name)
    if isinstance(message_or_reason, str):
        return render_page(
            request, "messages/message.html", status=404, message=None, sentence=message_or_reason, **page_values
        )
    return render_page(
        request,
        "messages/message.html",
        message=message_or_reason,
        headers_max=HEADERS_MAX,
        display_bytes=display_bytes,
        colour_content=colour_content,
        build_key_trace_url=build_key_trace_url,
        registry_problem=await console.load_schemas([message_or_reason.record]),
        key=console.decode_for_display(message_or_reason.record, "key"),
        value=console.decode_for_display(message_or_reason.record, "value"),
        sent="sent" in request.query_params and is_from_console(request),
        **page_values,
    )


async def _find_neighbour_offset(
    engine: Engine, topic: Topic, partition: int, offset: int, *, backwards: bool
) -> int | None:
    """Return the offset of the first message from `offset` on in this direction, or None if none is found in time."""
    [bound_or_error] = await engine.log.bounds([(topic, partition)])
    bound = value_or_raise(bound_or_error)
    # A scan backwards begins below its position, so add 1 to include `offset` itself.
    positions = {partition: offset + 1 if backwards else offset}
    scan = Scan(engine, topic, positions, {partition: bound}, EVERYTHING, backwards=backwards)
    first_page = await scan.read_page(count=1, seconds=FIND_S)
    return first_page.matches[0].record.offset if first_page.matches else None


async def download(request: Request) -> Response:
    """Return the exact bytes of a part of a message as a file: `…/key`, `…/value` or `…/header/NUMBER`.

    Browsers save them and never show them, so foreign HTML cannot run. With `?decoded=1`, a key or value that has a
    schema comes as its page shows it.
    """
    console = get_console(request)
    topic = await load_topic(request, Permission.READ_TOPIC)
    partition, offset = get_partition_and_offset(request)
    message_or_reason = await read_message(console.engine, topic, partition, offset)
    if isinstance(message_or_reason, str):
        raise HTTPException(404, message_or_reason)
    record = message_or_reason.record
    part = request.path_params["part"]
    index = request.path_params.get("number", 0)
    # Key and value are lists of one element, so that `index`, which is 0 for them, works as it does for headers.
    parts = {"key": [record.key], "value": [record.value], "header": [value for _, value in record.headers]}
    candidates = parts.get(part, [])
    data = candidates[index] if index < len(candidates) else None
    if "decoded" in request.query_params and part in ("key", "value"):
        await console.load_schemas([record])
        data = console.decode_for_display(record, part).data
    if data is None:
        raise HTTPException(404, "There are no bytes to download.")
    headers = {
        "Content-Disposition": f'attachment; filename="{part}-{partition}-{offset}.bin"',
        "Cache-Control": "no-store",
    }
    return Response(data, media_type="application/octet-stream", headers=headers)


MESSAGE_PATH = "/topics/{topic}/messages/{partition:int}/{offset:int}"
routes = [
    Route(MESSAGE_PATH, show_message),
    Route(MESSAGE_PATH + "/{part}", download),
    Route(MESSAGE_PATH + "/{part}/{number:int}", download),
]
