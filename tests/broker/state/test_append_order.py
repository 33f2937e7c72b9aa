"""Requests of one connection append in order, and a cancelled one does not block the others."""

import asyncio

import pytest

from redbroker.broker.state.append_order import AppendOrder


async def test_requests_append_in_the_order_of_their_places() -> None:
    order = AppendOrder()
    appended = list[int]()

    async def request(number: int, steps: int) -> None:
        place = order.reserve()
        for _ in range(steps):
            await asyncio.sleep(0)
        await place
        appended.append(number)
        order.release(place)

    assert not order.reserved
    await asyncio.gather(*(request(number, steps) for number, steps in enumerate((5, 0, 9, 1))))
    assert appended == [0, 1, 2, 3]
    assert not order.reserved


@pytest.mark.parametrize("cancelled", [0, 1])
async def test_a_cancelled_request_does_not_block_later_ones(cancelled: int) -> None:
    order = AppendOrder()
    places = [order.reserve() for _ in range(3)]
    places[cancelled].cancel()
    order.release(places.pop(cancelled))
    for place in places:
        await asyncio.wait_for(place, 1)
        order.release(place)
    assert not order.reserved
