"""Keeps the Produce requests of one connection in order if some of them must wait before they append.

Produce requests run at the same time. Requests that need not wait append in the order of arrival. If a request must
wait, for example to look up an unknown topic in Redis, it reserves its place first. All later requests must then
reserve a place, too, until no place is reserved:

    request 1 reserves, asks Redis      request 2 reserves, waits for 1      request 3 appends at once
    request 1 appends, releases ──────► request 2 appends, releases
"""

from __future__ import annotations

import asyncio
from collections import deque

Place = asyncio.Future[None]


class AppendOrder:
    """The reserved places of one connection, in order."""

    __slots__ = ("_places",)

    def __init__(self) -> None:
        self._places: deque[Place] = deque()

    @property
    def reserved(self) -> bool:
        """True if an earlier request has not appended yet, so that the next one must reserve a place."""
        return bool(self._places)

    def reserve(self) -> Place:
        """Return a place after all others. Await it before the append, and always release it afterwards."""
        place: Place = asyncio.get_running_loop().create_future()
        if not self._places:
            place.set_result(None)
        self._places.append(place)
        return place

    def release(self, place: Place) -> None:
        """Remove a place, and let the first of the others append."""
        self._places.remove(place)
        if self._places and not self._places[0].done():
            self._places[0].set_result(None)
