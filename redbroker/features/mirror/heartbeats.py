"""Each process of `redbroker mirror` shows the others that it lives, so that they continue its topics when it stops.

    rb:{meta}:mirrors    orders -> "<time, ns> <process>"    the newest mirror of the topic, and when it wrote this

This is only a hint. `claim_log.lua` decides which mirror can append.
"""

import time
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING
from uuid import uuid4

from redbroker.engine.keys import MetaKeys

if TYPE_CHECKING:
    from redbroker.engine.storage import Storage


ALIVE_S = 30


class MirrorSigns:
    """The signs of life of all mirrors. A sign is the time and the id of the process that copies a topic."""

    def __init__(self, storage: Storage, key_prefix: str) -> None:
        self._storage = storage
        self._key = MetaKeys(key_prefix).mirrors
        self._process_id = uuid4().hex.encode()

    async def claim(self, topics: Iterable[str]) -> None:
        """Store a sign of life for these topics, the time and the id of this process, to show that it mirrors them."""
        sign = b"%d %s" % (time.time_ns(), self._process_id)
        names_and_signs: list[str | bytes] = []
        for name in topics:
            names_and_signs += (name, sign)
        if names_and_signs:
            await self._storage.call(self._key, "HSET", self._key, *names_and_signs)

    async def renew(self, topics: Sequence[str]) -> set[str]:
        """Store a new sign of life for these topics, to show that this process still mirrors them.

        Topics that another process has claimed meanwhile are skipped, and returned. Call it every few seconds.
        """
        signs = await self.read(topics)
        lost_topics = {name for name, sign in signs.items() if sign and not sign.endswith(self._process_id)}
        await self.claim(name for name in topics if name not in lost_topics)
        return lost_topics

    async def read(self, topics: Sequence[str]) -> dict[str, bytes | None]:
        """Return the last sign of life of each topic's mirror, `<time in ns> <process id>`, or None if there is none.

        As long as a sign keeps changing, a process copies the topic.
        """
        signs = await self._storage.call(self._key, "HMGET", self._key, *topics) if topics else ()
        return dict(zip(topics, signs, strict=True))

    async def delete(self, topics: Sequence[str]) -> None:
        """Delete this process's signs for these topics, so that other processes can continue them at once."""
        signs = await self.read(topics)
        if own_topics := [name for name, sign in signs.items() if sign and sign.endswith(self._process_id)]:
            await self._storage.call(self._key, "HDEL", self._key, *own_topics)

    async def find_alive(self, topics: Sequence[str]) -> set[str]:
        """Return the topics whose mirror has stored a sign of life, `<time in ns> <process id>`, within `ALIVE_S`.

        This compares the clocks of different machines.
        """
        oldest_ns = time.time_ns() - ALIVE_S * 1_000_000_000
        signs = await self.read(topics)
        return {name for name, sign in signs.items() if sign and int(sign.split()[0]) > oldest_ns}
