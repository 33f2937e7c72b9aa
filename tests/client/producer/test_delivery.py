"""A `Delivery` works in every function of asyncio that takes a future, and is freed at once when it is dropped."""

import asyncio
import contextvars
import gc
import sys
from collections.abc import Callable
from typing import Any

import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.errors import DeliveryError
from redbroker.client.producer.delivery import BatchResult, Delivery

TIMED_OUT = KafkaError(ErrorCode.REQUEST_TIMED_OUT, "no reply")


def batch_of(count: int) -> tuple[BatchResult, list[Delivery]]:
    """A batch that is not done: the first two records have timestamp 7, the others 8."""
    result = BatchResult(asyncio.get_running_loop(), "t", 3)
    result.set_timestamp(0, 7)
    result.set_timestamp(1, 7)
    result.set_timestamp(2, 8)
    next_delivery = result.make_delivery_factory(0)
    return result, [next_delivery() for _ in range(count)]


def complete(result: BatchResult) -> None:
    result.complete(100)


def fail(result: BatchResult) -> None:
    result.fail(TIMED_OUT, ([b"0", b"1", b"2", b"3"], [None, b"k", None, None], {1: (("h", b"v"),)}))


async def test_each_delivery_returns_the_place_of_its_record() -> None:
    result, deliveries = batch_of(4)
    assert not any(delivery.done() for delivery in deliveries)
    with pytest.raises(asyncio.InvalidStateError):
        deliveries[0].result()
    complete(result)
    assert [await delivery for delivery in deliveries] == [
        ("t", 3, 100, 7),
        ("t", 3, 101, 7),
        ("t", 3, 102, 8),
        ("t", 3, 103, 8),
    ]
    assert all(delivery.done() and delivery.exception() is None and not delivery.cancelled() for delivery in deliveries)
    assert repr(deliveries[0]).startswith("<Delivery Sent(topic='t'")


async def test_the_offset_is_unknown_with_acks_0() -> None:
    result, deliveries = batch_of(4)
    result.complete(-1)
    assert deliveries[3].result() == ("t", 3, -1, 8)


async def test_each_error_carries_its_own_record() -> None:
    result, deliveries = batch_of(4)
    waiting = [asyncio.create_task(asyncio.wait_for(delivery, 10)) for delivery in deliveries]
    await asyncio.sleep(0)
    fail(result)
    for number, error in enumerate(await asyncio.gather(*waiting, return_exceptions=True)):
        assert isinstance(error, DeliveryError) and error.code is ErrorCode.REQUEST_TIMED_OUT
        assert error.record.value == b"%d" % number and error.record.partition == 3
        assert error.record.timestamp_ms == (7 if number < 2 else 8)
    second = deliveries[1].exception()
    assert second is not None and (second.record.key, second.record.headers) == (b"k", (("h", b"v"),))
    with pytest.raises(DeliveryError, match="no reply"):
        deliveries[0].result()
    assert "no reply" in repr(deliveries[0])


@pytest.mark.parametrize("finish", [complete, fail])
@pytest.mark.parametrize("late", [False, True], ids=["done while they wait", "done before"])
async def test_asyncio_treats_a_delivery_as_a_future(finish: Callable[[BatchResult], None], late: bool) -> None:
    result, deliveries = batch_of(4)
    assert asyncio.isfuture(deliveries[0]) and asyncio.ensure_future(deliveries[0]) is deliveries[0]  # type: ignore[comparison-overlap]
    if late:
        finish(result)
    else:
        asyncio.get_running_loop().call_later(0.01, finish, result)
    gathered = await asyncio.gather(*deliveries, deliveries[0], return_exceptions=True)
    assert [type(each) for each in gathered] == [type(gathered[0])] * 5
    done, pending = await asyncio.wait(deliveries)  # type: ignore[type-var]
    assert done == set(deliveries) and not pending
    for wait in (asyncio.shield, lambda delivery: asyncio.wait_for(delivery, 10)):
        if finish is complete:
            assert (await wait(deliveries[2])).offset == 102  # type: ignore[operator]
        else:
            with pytest.raises(DeliveryError):
                await wait(deliveries[2])  # type: ignore[operator]
    count = 0
    for each in asyncio.as_completed(deliveries):
        try:
            await each
        except DeliveryError:
            assert finish is fail
        count += 1
    assert count == 4


async def test_wait_returns_the_first_delivery_that_is_done() -> None:
    result, [first] = batch_of(1)
    _, [second] = batch_of(1)
    waiting = asyncio.create_task(asyncio.wait({first, second}, return_when=asyncio.FIRST_COMPLETED))  # type: ignore[type-var]
    await asyncio.sleep(0)
    complete(result)
    assert await waiting == ({first}, {second})


async def test_a_cancelled_task_does_not_cancel_the_delivery() -> None:
    result, [delivery, *_] = batch_of(2)

    async def wait() -> Any:
        return await delivery

    one = asyncio.create_task(wait())
    two = asyncio.create_task(wait())
    await asyncio.sleep(0)
    one.cancel()
    with pytest.raises(asyncio.CancelledError):
        await one
    assert not two.done() and not delivery.cancelled()
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await delivery
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(asyncio.shield(delivery), 0.001)
    complete(result)
    assert (await two).offset == 100 == delivery.result().offset


async def test_cancel_ends_every_wait_for_this_record_only() -> None:
    result, [first, second] = batch_of(2)
    called: list[Any] = []
    first.add_done_callback(called.append)

    async def wait(delivery: Delivery) -> Any:
        return await delivery

    waiting = [asyncio.create_task(wait(delivery)) for delivery in (first, second)]
    await asyncio.sleep(0)
    assert first.cancel("enough")
    assert first.cancelled() and first.done() and not second.done()
    with pytest.raises(asyncio.CancelledError, match="enough"):
        await waiting[0]
    assert called == [first]
    complete(result)
    assert (await waiting[1]).offset == 101
    assert not first.cancel() and not second.cancel()
    for ask in (first.result, first.exception):
        with pytest.raises(asyncio.CancelledError):
            ask()
    assert repr(first) == "<Delivery cancelled>"


async def test_a_cancelled_gather_cancels_its_deliveries() -> None:
    _, deliveries = batch_of(3)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(asyncio.gather(*deliveries), 0.001)
    assert all(delivery.cancelled() for delivery in deliveries)
    assert all(
        isinstance(each, asyncio.CancelledError) for each in await asyncio.gather(*deliveries, return_exceptions=True)
    )


async def test_callbacks_run_in_the_next_turn_in_their_context() -> None:
    which = contextvars.ContextVar("which", default="none")
    result, [delivery, *_] = batch_of(2)
    called: list[Any] = []

    def call(done: Any) -> None:
        called.append((done, which.get()))

    context = contextvars.copy_context()
    context.run(which.set, "given")
    delivery.add_done_callback(call, context=context)
    delivery.add_done_callback(called.append)
    delivery.add_done_callback(called.append)
    assert delivery.remove_done_callback(called.append) == 2
    assert delivery.remove_done_callback(called.append) == 0
    which.set("of the caller")
    delivery.add_done_callback(call)
    which.set("later")
    complete(result)
    assert called == []
    await asyncio.sleep(0)
    assert called == [(delivery, "given"), (delivery, "of the caller")]
    delivery.add_done_callback(call)
    await asyncio.sleep(0)
    assert called[2:] == [(delivery, "later")]
    assert delivery.get_loop() is asyncio.get_running_loop()


@pytest.mark.parametrize("finish", [complete, fail])
async def test_a_watching_result_copies_one_record_of_another_batch(finish: Callable[[BatchResult], None]) -> None:
    result, deliveries = batch_of(4)
    early, late = (BatchResult(asyncio.get_running_loop(), "t", None) for _ in range(2))
    result.watch(1, early)
    finish(result)
    result.watch(1, late)
    for each in (early, late):
        delivery = Delivery((each, 0))
        if finish is complete:
            assert await delivery == deliveries[1].result()
        else:
            copied = delivery.exception()
            original = deliveries[1].exception()
            assert copied is not None and original is not None and copied.record == original.record


async def test_a_dropped_delivery_is_freed_without_the_garbage_collector() -> None:
    gc.collect()
    gc.disable()
    try:
        result = BatchResult(asyncio.get_running_loop(), "t", 0)
        next_delivery = result.make_delivery_factory(0)
        before = len(gc.get_objects())
        for _ in range(1_000):
            next_delivery()
        assert len(gc.get_objects()) <= before + 2
        delivery = next_delivery()
        value = bytes(1_000)
        alone = sys.getrefcount(value)
        result.fail(TIMED_OUT, ([value] * 1_001, None, {}))
        del result, next_delivery
        assert sys.getrefcount(value) > alone and delivery.done()  # the delivery keeps its record
        assert isinstance(delivery.exception(), DeliveryError)
        del delivery
        assert sys.getrefcount(value) == alone
    finally:
        gc.enable()
