"""Records from the bucket for processes that have no access to it: apps with the SDK, the console, and commands.

    app  ── SPUBLISH reads "<answers> <token> <topic id> <partition> <offset> <bytes> <position>" ──►  each worker
    app  ◄── SPUBLISH answers "<token> <size> " and up to `PIECE_BYTES` from this position ──  the partition's worker

So apps need only Redis. `answers` is a channel of the app. A larger answer, with a single large batch, is asked for
piece by piece.

Redis keeps messages in memory until a slow link has transmitted them. It disconnects an app for which it keeps 32 MB,
or 8 MB for a minute (`client-output-buffer-limit`). So less than 8 MB are on their way, whatever the link: `AT_ONCE`
pieces. If no answer comes, for example because the worker has just stopped, the app asks again. But first it sends
itself an empty answer, which arrives after all that were on their way.

An answer is "R", aborted u32, the aborted transactions as in an object, and then batches; or "E" and the reason.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import UUID

from redbroker.base.background import stop
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.keys import MetaKeys, answers_channel
from redbroker.engine.log.partitions import TierRecords
from redbroker.engine.log.recent import Slice
from redbroker.engine.scripts import script
from redbroker.engine.tier.loads import Loads
from redbroker.engine.tier.searching import SearchedTier
from redbroker.wire.log_object import ABORTED, AbortedRange
from redbroker.wire.records import read_headers

if TYPE_CHECKING:
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.log.partitions import Partitions
    from redbroker.engine.metadata.topics import Topics
    from redbroker.engine.metadata.workers import Workers
    from redbroker.engine.notifications import Notifications
    from redbroker.engine.storage import Storage
    from redbroker.engine.tier.reading import TierReader
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

ASK_AGAIN_S = 2.0
WAIT_S = 30.0
AT_ONCE = 3
"""How many questions a process asks at the same time."""
PIECE_BYTES = 1280 * 1024
BYTES_MAX = 1024 * 1024
"""An answer has at most so many bytes of batches, or one batch."""
WAITING_MAX = 256
"""How many reads a process waits for, and how many a worker serves, at the same time."""


class Question(NamedTuple):
    """What an app has asked for, and its answer: its size, and a piece of it."""

    message: str
    answer: asyncio.Future[tuple[int, memoryview]]


class RelayedTier(SearchedTier):
    """Asks workers for records from the bucket."""

    def __init__(self, storage: Storage, settings: Settings, workers: Workers, notifications: Notifications) -> None:
        self._storage = storage
        self._workers = workers
        self._notifications = notifications
        self._prefix = settings.key_prefix
        self._reads_channel = MetaKeys(settings.key_prefix).reads
        self._reads: Loads[tuple[Partition, int, int, int], TierRecords] = Loads()  # … leader epoch, offset, bytes
        self._channel = b""  # where the answers arrive
        self._questions: dict[bytes, Question] = {}  # by token
        self._free = asyncio.Semaphore(AT_ONCE)
        self._own: dict[bytes, asyncio.Future[None]] = {}  # empty answers that this process sends itself, by token

    async def close(self) -> None:
        """Stop waiting."""
        await self._reads.close()

    def read(self, partition: Partition, offset: int, nbytes: int) -> TierRecords | asyncio.Future[None] | KafkaError:
        """See `Tier.read`."""
        key = partition, partition.leader_epoch, offset, min(nbytes, BYTES_MAX)
        if (outcome := self._reads.outcome(key)) is not None:
            return outcome
        if key not in self._reads:
            if self._reads.running >= WAITING_MAX:
                return KafkaError(ErrorCode.REQUEST_TIMED_OUT, "Too many reads wait for records from the bucket.")
            self._reads.start(key, self._read(partition, offset, min(nbytes, BYTES_MAX)))
        return self._reads.ended(key)

    async def restore(self, partition: Partition) -> bool:
        """See `Tier.restore`. A worker restores a partition when it is asked for its records."""
        await self._send(self._question(partition, secrets.token_hex(8), 0, 1, 0))
        raise KafkaError(
            ErrorCode.KAFKA_STORAGE_ERROR,
            f"{partition.name} is missing in Redis. A worker with the setting tier_url restores it now. Retry later.",
        )

    async def _read(self, partition: Partition, offset: int, nbytes: int) -> TierRecords:
        if not self._channel:
            self._channel = answers_channel(self._prefix, secrets.token_hex(8))
            await self._notifications.listen(self._channel, self._received)
        async with self._free:
            size, answer = await self._ask(partition, offset, nbytes, 0)
            if len(answer) < size:
                pieces = bytearray(answer)
                while len(pieces) < size:
                    size_now, piece = await self._ask(partition, offset, nbytes, len(pieces))
                    if size_now != size or not piece:
                        decode(piece, partition, offset)
                        raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, f"{partition.name}: the records were moved.")
                    pieces += piece
                answer = memoryview(pieces)
            return decode(answer, partition, offset)

    async def _ask(self, partition: Partition, offset: int, nbytes: int, position: int) -> tuple[int, memoryview]:
        """Ask for a piece of an answer until it is here. Returns the size of the whole answer, and the piece."""
        token = secrets.token_hex(8)
        answer: asyncio.Future[tuple[int, memoryview]] = asyncio.get_running_loop().create_future()
        question = Question(self._question(partition, token, offset, nbytes, position), answer)
        self._questions[token.encode()] = question
        try:
            for attempt in range(int(WAIT_S / ASK_AGAIN_S)):
                if not self._workers.any_tiered():
                    await self._workers.refresh()  # they may have been removed for a moment
                if attempt and not self._workers.any_tiered():
                    raise KafkaError(
                        ErrorCode.KAFKA_STORAGE_ERROR,
                        f"{partition.name}: offset {offset} is in the bucket, and no worker runs that can read it; fix:"
                        " start a worker with the setting tier_url.",
                    )
                await self._send(question.message)
                await asyncio.wait([answer], timeout=ASK_AGAIN_S)
                if not answer.done():
                    await self._receive_all(answer)
                if answer.done():
                    return answer.result()
        finally:
            del self._questions[token.encode()]
        raise KafkaError(
            ErrorCode.KAFKA_STORAGE_ERROR,
            f"{partition.name}: offset {offset} is in the bucket, and no worker has returned it for {WAIT_S:.0f} s.",
        )

    async def _receive_all(self, answer: asyncio.Future[Any]) -> None:
        """Return when all that was sent until now is here, or lost with the subscription."""
        subscription = self._notifications.subscription(self._channel)
        token = secrets.token_hex(8).encode()
        own = self._own[token] = asyncio.get_running_loop().create_future()
        try:
            await self._storage.call(self._channel, "SPUBLISH", self._channel, token + b" 0 ")
            while subscription and subscription == self._notifications.subscription(self._channel):
                done, _ = await asyncio.wait([answer, own], timeout=ASK_AGAIN_S, return_when=asyncio.FIRST_COMPLETED)
                if done:
                    return
        finally:
            del self._own[token]

    def _question(self, partition: Partition, token: str, offset: int, nbytes: int, position: int) -> str:
        place = f"{partition.topic.id.hex} {partition.name.partition} {offset} {nbytes} {position}"
        return f"{self._channel.decode() or '-'} {token} {place}"

    def _send(self, question: str) -> asyncio.Future[Any]:
        return self._storage.call(self._reads_channel, "SPUBLISH", self._reads_channel, question)

    def _received(self, message: bytes) -> None:
        """An answer has arrived. An empty message means that some may be missing: ask again if they can arrive now."""
        if not message:
            if self._notifications.subscription(self._channel):
                for question in self._questions.values():
                    self._send(question.message).add_done_callback(lambda call: call.exception())
            return
        token, size, _ = message[:64].split(b" ", 2)
        if (own := self._own.get(token)) is not None and not own.done():
            own.set_result(None)
        asked = self._questions.get(token)
        if asked is not None and not asked.answer.done():
            asked.answer.set_result((int(size), memoryview(message)[len(token) + len(size) + 2 :]))


class Relay:
    """Answers such questions, in a worker."""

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
        self._answers: dict[str, asyncio.Task[None]] = {}  # by token

    async def start(self, notifications: Notifications) -> None:
        """Answer questions until `close`."""
        await notifications.listen(self._keys.reads, self._asked)

    async def close(self) -> None:
        """Stop answering."""
        await stop(*self._answers.values())

    def _asked(self, message: bytes) -> None:
        try:
            channel, token, topic_id, number, offset, nbytes, position, *_ = message.decode().split()
            topic = self._topics.by_id(UUID(topic_id))
            if topic is None or token in self._answers or len(self._answers) >= WAITING_MAX:
                return
            if self._workers.leader(topic.name, int(number)).node_id != self._workers.node_id:
                return
            partition = self._partitions.get(topic, int(number))
            answer = self._answer(partition, channel, token, int(offset), min(int(nbytes), BYTES_MAX), int(position))
        except (ValueError, KafkaError):  # an empty message: some may be missing
            return
        task = self._answers[token] = asyncio.create_task(answer)
        task.add_done_callback(lambda _: self._answers.pop(token, None))

    async def _answer(
        self, partition: Partition, channel: str, token: str, offset: int, nbytes: int, position: int
    ) -> None:
        try:
            await self._partitions.state(partition)
            if channel == "-":
                await self._reader.restore(partition)
                return
            found = self._reader.read(partition, offset, nbytes)
            while isinstance(found, asyncio.Future):
                await found
                found = self._reader.read(partition, offset, nbytes)
            answer = encode(found)
            position = 0 if isinstance(found, KafkaError) else position
            piece = b"%s %d %s" % (token.encode(), len(answer), answer[position : position + PIECE_BYTES])
            await self._storage.run(script("tier_answer"), (channel.encode(),), (piece,))
        except KafkaError as error:  # the other process asks again
            log.debug("%s: records from the bucket were not returned: %s", partition.name, error)
        except Exception:
            log.exception("%s: records from the bucket were not returned", partition.name)


def encode(found: TierRecords | KafkaError) -> bytes:
    """An answer."""
    if isinstance(found, KafkaError):
        return b"E" + str(found.message).encode()
    packed = b"".join(ABORTED.pack(*each) for each in found.aborted)
    return b"".join((b"R", len(found.aborted).to_bytes(4, "big"), packed, found.slice.batches))


def decode(answer: memoryview, partition: Partition, offset: int) -> TierRecords:
    """The records in an answer. Raises the error that it has instead."""
    if answer[0] != ord("R"):
        reason = bytes(answer[1:]).decode(errors="replace")
        raise KafkaError(ErrorCode.KAFKA_STORAGE_ERROR, f"{partition.name}: {reason}")
    start = 5 + ABORTED.size * int.from_bytes(answer[1:5], "big")
    aborted = [AbortedRange(*each) for each in ABORTED.iter_unpack(answer[5:start])]
    batches = answer[start:]
    next_offset = offset
    for header in read_headers(batches):
        next_offset = header.base_offset + header.last_offset_delta + 1
    return TierRecords(Slice(batches, next_offset, next_offset - offset), aborted)
