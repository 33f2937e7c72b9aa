"""Buffer space is taken, released, and waited for in order."""

import asyncio

from redbroker.client.producer.batch import Batch
from redbroker.client.producer.buffer_pool import BufferPool
from redbroker.client.producer.delivery import BatchResult


async def test_waiters_are_served_in_order_even_if_a_later_record_would_fit() -> None:
    pool = BufferPool(100)
    order = []
    assert pool.take(100) and not pool.take(1)

    async def take(name: str, nbytes: int) -> None:
        await pool.wait(nbytes)
        assert pool.take(nbytes)
        order.append(name)

    tasks = [asyncio.create_task(take("large", 60)), asyncio.create_task(take("small", 10))]
    await asyncio.sleep(0)
    pool.release(20)
    await asyncio.sleep(0)
    assert order == []
    pool.release(50)
    await asyncio.gather(*tasks)
    assert order == ["large", "small"] and pool.free == 0


async def test_a_cancelled_waiter_does_not_block_the_next_one() -> None:
    pool = BufferPool(100)
    pool.take(100)
    first, second, third = (asyncio.create_task(pool.wait(50)) for _ in range(3))
    await asyncio.sleep(0)
    second.cancel()
    first.cancel()
    await asyncio.wait([first, second])
    pool.release(50)
    await third


async def test_reserved_space_that_no_record_used_is_free_for_others() -> None:
    pool = BufferPool(100)
    batch = Batch(BatchResult(asyncio.get_running_loop(), "t", 0), 0, 0.0)
    pool.reserve(batch, 80)
    assert pool.free == 20 and pool.reservation.topic == "t"
    pool.reservation.free_bytes -= 30
    assert pool.take(70) and pool.free == 0
    assert batch.nbytes == 30 and pool.reservation.topic == ""
