"""A function declares the key of its jobs, and a limit for each key refuses a job without one."""

from dataclasses import dataclass
from typing import Any

import pytest

from redbroker import Job, RedBroker


@dataclass
class Order:
    customer: str


async def test_the_key_comes_from_the_arguments_unless_the_sender_gives_one() -> None:
    app = RedBroker()
    keys = set()

    @app.queue("work").function(key="{order.customer}-{shop}", max_running_per_key=1)
    async def charge(job: Job, order: Order, shop: int = 1) -> None:
        keys.add(job.key)

    async with app.test() as t:
        await charge.send(Order("ann"))
        await charge.options(delay=1).send(shop=2, order=Order("ben"))
        await charge.options(key="{own}").send(Order("ann"))
        await t.advance(1)
    assert keys == {"ann-1", "ben-2", "{own}"}


@pytest.mark.parametrize("key", ["{other}", "{}", "{0}", "{order", "order", 7, str])
def test_a_wrong_template_is_rejected(key: Any) -> None:
    with pytest.raises((TypeError, ValueError), match=r"Fix: .*order"):
        RedBroker().queue("work").function(name="charge", key=key)(lambda order: None)


@pytest.mark.parametrize("count", [0, 1.5, True, "2"])
def test_a_wrong_limit_is_rejected(count: Any) -> None:
    with pytest.raises((TypeError, ValueError), match="max_running_per_key"):
        RedBroker().queue("work", max_running_per_key=count)


async def test_a_job_without_a_key_is_refused() -> None:
    app = RedBroker()
    work = app.queue("work")
    limited = work.function(name="limited", max_running_per_key=1)(lambda order: None)
    misfit = work.function(name="misfit", key="{order.customer}")(lambda order: None)
    free = work.function(name="free")(lambda order: None)
    shared = app.queue("shared", max_running_per_key=1).function(name="shared")(lambda order: None)
    numbers = app.queue("numbers", value=int, max_running_per_key=1)
    with pytest.raises(ValueError, match="needs a key"):
        numbers.every("1h", 7, unique="hourly")
    async with app.test():
        senders: list[Any] = [limited, misfit, shared, numbers]
        for sender in senders:
            with pytest.raises(ValueError, match=r"Fix: .*key="):
                await sender.send(7)
        await free.send(7)
        await limited.options(key="order-7").send(7)
