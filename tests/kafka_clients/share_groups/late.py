"""Acknowledgements after the end of the lock. In each cell, a member of a new group has acquired 10 records."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from tests.kafka_clients.share_groups.members import ShareMember
from tests.kafka_clients.share_groups.offsets import RECORDS
from tests.kafka_clients.transactions.producer import error_name, until
from tests.kafka_clients.transactions.stage import Stage

SHORT_MS = 1_000
LONG_MS = 60_000
"""The duration of locks."""
TYPES = {"accept": 1, "release": 2, "reject": 3, "renew": 4}
LAST = RECORDS - 1


class Reader:
    """A member with a share session, which reads partition 0."""

    def __init__(self, stage: Stage, group: str, topic: str, topic_id: Any) -> None:
        self.member = ShareMember(stage, group)
        self._topic = topic
        self._topic_id = topic_id
        self._epoch = 0

    async def join(self, lock_ms: int, attempts: int = 5) -> None:
        await self.member.configure("share.auto.offset.reset", "earliest")
        await self.member.configure("share.delivery.count.limit", str(attempts))
        await self.member.join(self._topic)
        await self.lock_for(lock_ms)

    async def other(self) -> Reader:
        """Return another member, whose locks do not end."""
        other = Reader(self.member.stage, self.member.group, self._topic, self._topic_id)
        await other.join(LONG_MS)
        return other

    async def lock_for(self, lock_ms: int) -> None:
        """Change the duration of new locks."""
        name = "share.record.lock.duration.ms"
        await self.member.configure(name, str(lock_ms))
        resource = {"resource_type": 32, "resource_name": self.member.group, "configuration_keys": [name]}

        async def applies() -> bool:
            response = await self.member.stage.ask("DescribeConfigs", 4, resources=[resource])
            return bool(response.results[0].configs[0].value == str(lock_ms))

        await until(applies)

    async def take(self, most: int = RECORDS) -> str:
        """Wait for records, and return their ranges."""

        async def acquired() -> list[Any]:
            found = await self._send("ShareFetch", [], max_records=most, batch_size=most, share_acquire_mode=1)
            return [each for partition in found for each in partition.acquired_records]

        attempts = {
            offset: each.delivery_count
            for each in await until(acquired)
            for offset in range(each.first_offset, each.last_offset + 1)
        }
        return f"{min(attempts)} to {max(attempts)}, attempt {' '.join(map(str, sorted({*attempts.values()})))}"

    async def say(self, kind: str, first: int = 0, last: int = LAST, request: str = "ShareAcknowledge") -> str:
        """Acknowledge records, without acquiring others. Return the error."""
        said = [{"first_offset": first, "last_offset": last, "acknowledge_types": [TYPES[kind]]}]
        [found] = await self._send(request, said, is_renew_ack=kind == "renew")
        return error_name(found.acknowledge_error_code if request == "ShareFetch" else found.error_code)

    async def _send(self, request: str, said: list[Any], **fields: Any) -> list[Any]:
        if request == "ShareFetch":
            fields["max_bytes"] = 0 if said else 1_000_000
        topics = [{"topic_id": self._topic_id, "partitions": [{"partition_index": 0, "acknowledgement_batches": said}]}]
        response = await self.member.stage.ask(
            request,
            2,
            group_id=self.member.group,
            member_id=self.member.id,
            share_session_epoch=self._epoch,
            topics=topics,
            **fields,
        )
        assert not response.error_code, error_name(response.error_code)
        self._epoch += 1
        return [each for topic in response.responses for each in topic.partitions]


async def overrun(reader: Reader, attempts: int = 5) -> None:
    """Acquire all records, and let their lock end."""
    await reader.join(SHORT_MS, attempts)
    await reader.take()
    await asyncio.sleep(1.5 * SHORT_MS / 1000)  # no request shows the end of a lock without changing the records


async def late(kind: str, request: str, reader: Reader) -> str:
    await overrun(reader)
    return f"{await reader.say(kind, request=request)}; then {await reader.take()}"


async def in_time(reader: Reader) -> str:
    await reader.join(LONG_MS)
    await reader.take()
    return f"{await reader.say('renew')}; {await reader.say('release')}; then {await reader.take()}"


async def partly(reader: Reader) -> str:
    await overrun(reader)
    await reader.lock_for(LONG_MS)
    return f"{await reader.take(4)}; all: {await reader.say('accept')}; these: {await reader.say('accept', 0, 3)}"


async def after_another(accepted: tuple[int, int] | None, reader: Reader) -> str:
    await overrun(reader)
    other = await reader.other()
    await other.take()
    if accepted:
        assert await other.say("accept", *accepted) == "NONE"
    return await reader.say("release", *accepted or (0, LAST))


async def last_attempt(reader: Reader) -> str:
    await overrun(reader, attempts=2)
    taken = await reader.take()
    await asyncio.sleep(1.5 * SHORT_MS / 1000)
    return f"{taken}; {await reader.say('accept', 0, 0)}"


CELLS: dict[str, Callable[[Reader], Awaitable[str]]] = {
    "in time": in_time,
    **{
        f"{request}, {kind}": partial(late, kind, request)
        for request in ("ShareAcknowledge", "ShareFetch")
        for kind in TYPES
    },
    "some are acquired again": partly,
    "another member has them": partial(after_another, None),
    "another has accepted all": partial(after_another, (0, LAST)),
    "another has accepted the first": partial(after_another, (0, 3)),
    "another has accepted the last": partial(after_another, (4, LAST)),
    "after the last attempt": last_attempt,
}
