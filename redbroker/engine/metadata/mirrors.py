"""Each process of `redbroker mirror` shows the others that it lives, so that they continue its topics when it stops.

    rb:{meta}:mirrors    orders -> "<time, ns> <process>"    the newest mirror of the topic, and when it wrote this

This is only a hint. `claim_log.lua` decides which mirror can append.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING
from uuid import uuid4

from redbroker.engine.keys import MetaKeys

if TYPE_CHECKING:
    from redbroker.engine.storage import Storage


ALIVE_S = 30


class MirrorSigns:
    """The signs of all mirrors, and those of this process."""

    def __init__(self, storage: Storage, key_prefix: str) -> None:
        self._storage = storage
        self._key = MetaKeys(key_prefix).mirrors
        self._process = uuid4().hex.encode()

    async def claim(self, topics: Iterable[str]) -> None:
        """Show that this process copies these topics from now on."""
        sign = b"%d %s" % (time.time_ns(), self._process)
        if words := [word for name in topics for word in (name, sign)]:
            await self._storage.call(self._key, "HSET", self._key, *words)

    async def renew(self, topics: Sequence[str]) -> set[str]:
        """Show that this process still copies these topics. Returns those that another process has claimed.

        Call it every few seconds.
        """
        lost = {name for name, sign in (await self.read(topics)).items() if sign and not sign.endswith(self._process)}
        await self.claim(name for name in topics if name not in lost)
        return lost

    async def read(self, topics: Sequence[str]) -> dict[str, bytes | None]:
        """The sign of each topic. While it changes, another process copies the topic. None: the process has ended."""
        signs = await self._storage.call(self._key, "HMGET", self._key, *topics) if topics else ()
        return dict(zip(topics, signs, strict=True))

    async def delete(self, topics: Sequence[str]) -> None:
        """Let other processes continue these topics at once, if no other one has claimed them."""
        if own := [name for name, sign in (await self.read(topics)).items() if sign and sign.endswith(self._process)]:
            await self._storage.call(self._key, "HDEL", self._key, *own)

    async def alive(self, topics: Sequence[str]) -> set[str]:
        """The topics that a mirror copies now, if the clocks are about right."""
        oldest_ns = time.time_ns() - ALIVE_S * 1_000_000_000
        return {name for name, sign in (await self.read(topics)).items() if sign and int(sign.split()[0]) > oldest_ns}
