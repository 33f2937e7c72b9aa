"""Records from the bucket for processes that have no access to it: apps with the SDK, the console, and commands.

    app  ── SPUBLISH reads "<channel> <token> <topic id> <partition> <offset> <bytes> <position>" ──►  each worker
    app  ◄── SPUBLISH channel "<token> <size> " and up to `PIECE_BYTES` from this position ──  the partition's worker

So apps need only Redis. Each app has its own `channel` for responses. A larger response, with a single large batch, is
requested piece by piece.

Redis keeps messages in memory until a slow link has transmitted them. It disconnects an app for which it keeps 32 MB,
or 8 MB for a minute (`client-output-buffer-limit`). So less than 8 MB are on their way, whatever the link: `AT_ONCE`
pieces. If no response comes, for example because the worker has just stopped, the app asks again. But first it sends
itself an empty response, which arrives after all that were on their way.

A response is "R", aborted u32, the aborted transactions as in an object, and then batches; or "E" and the reason.
"""

import asyncio
import logging
import secrets
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import UUID

from redbroker.base.background import cancel_and_wait, start_own_task
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.keys import MetaKeys
from redbroker.engine.log.partitions import AbortedRange, TierRecords
from redbroker.engine.log.recent import Slice
from redbroker.engine.scripts import script
from redbroker.features.tier import LUA
from redbroker.features.tier.keys import answers_channel
from redbroker.features.tier.loads import Loads
from redbroker.features.tier.log_object import ABORTED
from redbroker.features.tier.searching import SearchedTier
from redbroker.wire.records import iter_batch_headers

if TYPE_CHECKING:
    from redbroker.engine.log.partition import ObjectsVersion, Partition
    from redbroker.engine.log.partitions import Partitions
    from redbroker.engine.metadata.topics import Topics
    from redbroker.engine.metadata.workers import Workers
    from redbroker.engine.notifications import Notifications
    from redbroker.engine.storage import Storage
    from redbroker.features.tier.reading import TierReader
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

ASK_AGAIN_S = 2.0
WAIT_S = 30.0
DRAIN_S_MAX = 300.0
"""How long the responses that are on their way may take on a slow link."""
AT_ONCE = 3
"""How many requests a process has on their way at the same time."""
PIECE_BYTES = 1280 * 1024
BYTES_MAX = 1024 * 1024
"""A response has at most this many bytes of batches, or one batch."""
NO_CHANNEL = "-"
"""A request with this channel gets no response. It only makes the worker restore the partition."""
WAITING_MAX = 256
"""How many reads a process waits for, and how many a worker serves, at the same time."""


class Request(NamedTuple):
    """A request of an app, and the future of its response: the size of the whole response, and one piece of it."""

    message: str
    response: asyncio.Future[tuple[int, memoryview]]


class RelayedTier(SearchedTier):
    """Asks workers for records from the bucket."""

    def __init__(self, storage: Storage, settings: Settings, workers: Workers, notifications: Notifications) -> None:
        self._storage = storage
        self._workers = workers
        self._notifications = notifications
        self._prefix = settings.key_prefix
        self._reads_channel = MetaKeys(settings.key_prefix).reads
        # By partition, version of its objects, offset and number of bytes.
        self._reads: Loads[tuple[Partition, ObjectsVersion, int, int], TierRecords] = Loads()
        self._channel = b""  # where the responses arrive
        self._requests: dict[bytes, Request] = {}  # by token
        self._request_slots = asyncio.Semaphore(AT_ONCE)
        self._echoes: dict[bytes, asyncio.Future[None]] = {}  # empty responses that this process sends itself, by token

    async def close(self) -> None:
        """Stop waiting."""
        await self._reads.close()

    def read(self, partition: Partition, offset: int, nbytes: int) -> TierRecords | asyncio.Future[None] | KafkaError:
        """Return the records from `offset` on, or the error, if a worker has just sent them.

        Otherwise ask for them, and return a future that ends when the next call will have a result.
        """
        nbytes = min(nbytes, BYTES_MAX)
        key = (partition, partition.objects_version, offset, nbytes)
        outcome = self._reads.get_outcome(key)
        if outcome is not None:
            return outcome
        if key not in self._reads:
            if self._reads.running >= WAITING_MAX:
                return KafkaError(ErrorCode.REQUEST_TIMED_OUT, "Too many reads wait for records from the bucket.")
            self._reads.start(key, self._fetch_records(partition, offset, nbytes))
        return self._reads.watch_end(key)

    async def restore(self, partition: Partition) -> bool:
        """Make a worker restore a partition that Redis has lost, and always raise a retriable KafkaError.

        This process has no access to the bucket. A worker restores a partition when it is asked for its records.
        """
        await self._send(self._format_request(partition, secrets.token_hex(8), offset=0, nbytes=1, position=0))
        raise KafkaError(
            ErrorCode.KAFKA_STORAGE_ERROR,
            f"{partition.name} is missing in Redis. A worker with the setting tier_url restores it now. Retry later.",
        )

    async def _fetch_records(self, partition: Partition, offset: int, nbytes: int) -> TierRecords:
        """Get records from a worker, piece by piece if the response is large. Raises KafkaError."""
        if not self._channel:
            self._channel = answers_channel(self._prefix, secrets.token_hex(8))
            await self._notifications.listen(self._channel, self._handle_response)
        async with self._request_slots:
            size, response = await self._request_piece(partition, offset, nbytes, position=0)
            # The response is larger than one message: request its other pieces.
            if len(response) < size:
                pieces = bytearray(response)
                while len(pieces) < size:
                    size_now, piece = await self._request_piece(partition, offset, nbytes, position=len(pieces))
                    if size_now != size or not piece:  # the worker's response has changed between two pieces
                        decode_response(piece, partition, offset)  # raises the worker's error if it has sent one
                        raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, f"{partition.name}: the records were moved.")
                    pieces += piece
                response = memoryview(pieces)
            return decode_response(response, partition, offset)

    async def _request_piece(
        self, partition: Partition, offset: int, nbytes: int, position: int
    ) -> tuple[int, memoryview]:
        """Request the piece of a response that begins at `position`. Return the whole size, and the piece.

        The request is repeated until a worker responds. Raises KafkaError after `WAIT_S`, or if no worker can read the
        bucket.
        """
        token = secrets.token_hex(8)
        response: asyncio.Future[tuple[int, memoryview]] = asyncio.get_running_loop().create_future()
        request = Request(self._format_request(partition, token, offset, nbytes, position), response)
        self._requests[token.encode()] = request
        try:
            for attempt in range(int(WAIT_S / ASK_AGAIN_S)):
                if not self._workers.any_tiered():
                    await self._workers.refresh()  # they may have been removed for a moment
                if attempt > 0 and not self._workers.any_tiered():
                    raise KafkaError(
                        ErrorCode.KAFKA_STORAGE_ERROR,
                        f"{partition.name}: offset {offset} is in the bucket, and no worker runs that can read it; fix:"
                        " start a worker with the setting tier_url.",
                    )
                await self._send(request.message)
                await asyncio.wait([response], timeout=ASK_AGAIN_S)
                if not response.done():
                    await self._drain_channel(response)
                if response.done():
                    return response.result()
        finally:
            del self._requests[token.encode()]
        raise KafkaError(
            ErrorCode.KAFKA_STORAGE_ERROR,
            f"{partition.name}: offset {offset} is in the bucket, and no worker has returned it for {WAIT_S:.0f} s.",
        )

    async def _drain_channel(self, response: asyncio.Future[Any]) -> None:
        """Wait until all messages that were sent to this process have arrived, or are lost with the subscription.

        A request is repeated only after this, so that large responses do not pile up in Redis on a slow link. To find
        out, this process publishes an empty response (an echo) to its own channel, which arrives after all earlier
        messages. Return earlier if `response` arrives. Raises KafkaError after `DRAIN_S_MAX`.
        """
        subscription = self._notifications.get_subscription(self._channel)
        token = secrets.token_hex(8).encode()
        echo = asyncio.get_running_loop().create_future()
        self._echoes[token] = echo
        try:
            empty_response = token + b" 0 "  # `<token> <size> <piece>`
            await self._storage.call(self._channel, "SPUBLISH", self._channel, empty_response)
            for _ in range(int(DRAIN_S_MAX / ASK_AGAIN_S)):
                if not subscription or subscription != self._notifications.get_subscription(self._channel):
                    return
                done, _ = await asyncio.wait([response, echo], timeout=ASK_AGAIN_S, return_when=asyncio.FIRST_COMPLETED)
                if done:
                    return
        finally:
            del self._echoes[token]
        raise KafkaError(
            ErrorCode.KAFKA_STORAGE_ERROR,
            f"Records from the bucket cannot arrive: Redis has delivered no message for {DRAIN_S_MAX:.0f} s.",
        )

    def _format_request(self, partition: Partition, token: str, offset: int, nbytes: int, position: int) -> str:
        """Return the message that asks workers for the piece of a response that begins at `position`."""
        channel = self._channel.decode() or NO_CHANNEL
        return f"{channel} {token} {partition.topic.id.hex} {partition.name.partition} {offset} {nbytes} {position}"

    def _send(self, message: str) -> asyncio.Future[Any]:
        return self._storage.call(self._reads_channel, "SPUBLISH", self._reads_channel, message)

    def _handle_response(self, message: bytes) -> None:
        """Pass a response, `<token> <size> <piece>`, to the request that waits for it.

        An empty message means that responses may have been missed. Then repeat all requests, if the subscription is
        active.
        """
        if not message:
            if self._notifications.get_subscription(self._channel):
                for pending in self._requests.values():
                    # Errors are retrieved and ignored: `_request_piece` repeats the request anyway.
                    self._send(pending.message).add_done_callback(lambda call: call.exception())
            return
        token, size, _ = message[:64].split(b" ", 2)
        echo = self._echoes.get(token)
        if echo is not None and not echo.done():
            echo.set_result(None)
        request = self._requests.get(token)
        if request is not None and not request.response.done():
            piece_start = len(token) + len(size) + 2  # and two spaces
            request.response.set_result((int(size), memoryview(message)[piece_start:]))


class Relay:
    """Serves the requests of other processes for records from the bucket. It runs in a worker."""

    def __init__(
        self,
        storage: Storage,
        keys: MetaKeys,
        partitions: Partitions,
        topics: Topics,
        workers: Workers,
        reader: TierReader,
    ) -> None:
        self._storage = storage
        self._keys = keys
        self._partitions = partitions
        self._topics = topics
        self._workers = workers
        self._reader = reader
        self._response_tasks: dict[str, asyncio.Task[None]] = {}  # by token

    async def start(self, notifications: Notifications) -> None:
        """Begin to serve requests, until `close`."""
        await notifications.listen(self._keys.reads, self._handle_request)

    async def close(self) -> None:
        """Stop the responses that are in progress."""
        await cancel_and_wait(*self._response_tasks.values())

    def _handle_request(self, message: bytes) -> None:
        """Start a task that responds to a request, if this worker leads its partition.

        Ignore the request if it is malformed or in progress already, or if too many are in progress. Its sender repeats
        it.
        """
        try:
            channel, token, topic_id, partition_index, offset, nbytes, position, *_ = message.decode().split()
            topic = self._topics.by_id(UUID(topic_id))
            if topic is None or token in self._response_tasks or len(self._response_tasks) >= WAITING_MAX:
                return
            if self._workers.leader(topic.name, int(partition_index)).node_id != self._workers.node_id:
                return
            partition = self._partitions.get(topic, int(partition_index))
            responding = self._respond(
                partition,
                channel,
                token,
                offset=int(offset),
                nbytes=min(int(nbytes), BYTES_MAX),
                position=int(position),
            )
        except ValueError, KafkaError:  # also for an empty message, which only means that some may have been missed
            return
        task = start_own_task(responding)
        self._response_tasks[token] = task
        task.add_done_callback(lambda _: self._response_tasks.pop(token, None))

    async def _respond(
        self, partition: Partition, channel: str, token: str, offset: int, nbytes: int, position: int
    ) -> None:
        """Read records from the bucket, and publish the piece of the response from `position` on to `channel`.

        With `NO_CHANNEL`, only restore the partition. Errors of Redis are logged, not raised.
        """
        try:
            await self._partitions.load_state(partition)
            if channel == NO_CHANNEL:
                await self._reader.restore(partition)
                return
            records = self._reader.read(partition, offset, nbytes)
            while isinstance(records, asyncio.Future):
                await records
                records = self._reader.read(partition, offset, nbytes)
            response = encode_response(records)
            if isinstance(records, KafkaError):
                position = 0  # an error is sent from its beginning, whichever piece was requested
            piece = b"%s %d %s" % (token.encode(), len(response), response[position : position + PIECE_BYTES])
            await self._storage.run(script("tier_answer", LUA), (channel.encode(),), (piece,))
        except KafkaError as error:  # the other process asks again
            log.debug("%s: records from the bucket were not returned: %s", partition.name, error)
        except Exception:
            log.exception("%s: records from the bucket were not returned", partition.name)


def encode_response(records: TierRecords | KafkaError) -> bytes:
    """Encode records, or an error, as a response.

    A response is "E" and the message of an error, or "R", the number of aborted transactions in 4 bytes, these
    transactions, and the batches.
    """
    if isinstance(records, KafkaError):
        return b"E" + str(records.message).encode()
    packed_aborted = b"".join(ABORTED.pack(*transaction) for transaction in records.aborted)
    return b"".join((b"R", len(records.aborted).to_bytes(4, "big"), packed_aborted, records.slice.batches))


def decode_response(response: memoryview, partition: Partition, offset: int) -> TierRecords:
    """Return the records in the response to a read from `offset`. Raise its error instead if it has one.

    A response is "E" and the message of an error, or "R", the number of aborted transactions in 4 bytes, these
    transactions, and the batches.
    """
    if response[0] != ord("R"):
        reason = bytes(response[1:]).decode(errors="replace")
        raise KafkaError(ErrorCode.KAFKA_STORAGE_ERROR, f"{partition.name}: {reason}")
    aborted_count = int.from_bytes(response[1:5], "big")
    batches_start = 5 + ABORTED.size * aborted_count
    aborted = [AbortedRange(*fields) for fields in ABORTED.iter_unpack(response[5:batches_start])]
    batches = response[batches_start:]
    next_offset = offset
    for header in iter_batch_headers(batches):
        next_offset = header.base_offset + header.last_offset_delta + 1
    return TierRecords(Slice(batches, next_offset, records=next_offset - offset), aborted)
