"""A verdict on replies is what a real request shows."""

from dataclasses import dataclass
from typing import Any

import msgspec
import pytest

from redbroker import RedBroker, RequestFailed
from redbroker.app.checking.replies import Code, check_replies
from tests.app.checking.deploys import build_cluster, get_verdict, list_once


@dataclass
class Price:
    cents: int


@dataclass
class Amount:
    amount: int


@dataclass
class Offer:
    cents: int
    currency: str


class Cents(msgspec.Struct):
    cents: int


type MaybeCents = Cents | None


class Unknown(Exception):
    product: str


class NotFound(Exception):
    pass


REPLIES: dict[Any, Any] = {
    Price: Price(1),
    Amount: Amount(1),
    Offer: Offer(1, "EUR"),
    Price | None: None,
    MaybeCents: None,
    list[Price]: [Price(1)],
    str: "a",
    int: 7,
}


def build_worker(result_type: Any, answers: Any = ()) -> RedBroker:
    async def find(product: int):  # type: ignore[no-untyped-def]
        return REPLIES[result_type]

    find.__annotations__["return"] = result_type
    app = RedBroker("redis://127.0.0.1:1")
    app.queue("orders", value=int, answers=answers).worker(find)
    return app


def build_caller(*reply_types: Any, answers: Any = ()) -> RedBroker:
    app = RedBroker("redis://127.0.0.1:1")
    queue = app.queue("orders", value=int, answers=answers)
    for reply_type in reply_types:
        queue._note_reply_type("", reply_type)
    return app


def check(service: str, new: RedBroker, deployed: dict[str, RedBroker], as_release: str = "") -> str:
    parties = build_cluster(service, new, deployed, as_release=as_release)
    return get_verdict(check_replies(parties, Code(new.queues["orders"].result_type, __name__)))


async def test_each_pair_of_types_gets_the_verdict_of_a_real_request() -> None:
    callers = {reply_type: build_caller(reply_type) for reply_type in REPLIES}
    for result_type in REPLIES:
        worker = build_worker(result_type)
        verdicts = dict.fromkeys(REPLIES, "safe")
        async with worker.test():
            for reply_type in REPLIES:
                try:
                    await worker.queues["orders"].request(1, reply=reply_type)
                except RequestFailed:
                    verdicts[reply_type] = "breaks"
        worker = build_worker(result_type)  # one that is no caller itself
        for reply_type, verdict in verdicts.items():
            deployed = {"shop": callers[reply_type], "pricing": worker}
            assert check("pricing", worker, deployed) == verdict, (result_type, reply_type)
            assert check("shop", callers[reply_type], deployed) == verdict, (result_type, reply_type)


@pytest.mark.parametrize(
    ("reply_types", "as_release", "result_type", "verdict"),
    [
        ((), "", Amount, "safe"),  # no sender reads it
        ((None,), "", Amount, "unknown"),
        ((None,), "", Offer, "safe"),
        ((Price,), "", dict, "unknown"),
        ((Price,), "shop", Amount, "unknown"),
        ((Price,), "shop", Offer, "safe"),
    ],
)
def test_a_side_without_a_type(reply_types: Any, as_release: str, result_type: Any, verdict: str) -> None:
    deployed = {"shop": build_caller(*reply_types), "pricing": build_worker(Price)}
    assert check("pricing", build_worker(result_type), deployed, as_release) == verdict


def test_a_caller_whose_type_is_not_known() -> None:
    @dataclass
    class Local:
        cents: int

    assert check("shop", build_caller(), {"shop": build_caller(Local), "pricing": build_worker(Price)}) == "unknown"
    assert check("shop", build_caller(), {"pricing": build_worker(Price)}) == "unknown"
    assert check("shop", build_caller(), {"pricing": build_worker(None)}) == "safe"
    deployed = {"shop": build_caller(Price), "pricing": build_worker(Price)}
    assert check("shop", build_caller(), deployed, as_release="pricing") == "unknown"
    assert check("shop", build_caller(), {"pricing": build_worker(Price)}, as_release="pricing") == "unknown"
    assert check("shop", build_caller(), {**deployed, "shop": build_caller()}, as_release="pricing") == "safe"


@pytest.mark.parametrize(
    ("answers", "verdict"),
    [
        ((Unknown,), "safe"),
        ((Unknown, NotFound), "safe"),
        ((NotFound,), "breaks"),
        ((), "unknown"),
        ((type("Unknown", (Exception,), {"__annotations__": {"article": str}}),), "unknown"),
    ],
)
def test_a_worker_changes_its_answers(answers: Any, verdict: str) -> None:
    deployed = {"shop": build_caller(Price, answers=(Unknown,)), "pricing": build_worker(Price, (Unknown,))}
    assert check("pricing", build_worker(Price, answers), deployed) == verdict


async def test_the_result_of_a_job_counts_once_a_sender_has_read_it() -> None:
    def build_app(result_type: Any) -> tuple[RedBroker, Any]:
        async def find():  # type: ignore[no-untyped-def]
            return REPLIES[result_type]

        find.__annotations__["return"] = result_type
        app = RedBroker("redis://127.0.0.1:1")
        return app, app.queue("orders").function(result=True)(find)

    app, find = build_app(Price)
    async with app.test():
        job = await find.send()
        assert check("shop", build_app(Amount)[0], {"shop": app}) == "safe"
        await job.result()
    list_once.cache_clear()
    assert check("shop", build_app(Amount)[0], {"shop": app}) == "breaks"
    assert check("shop", build_app(Price)[0], {"shop": app}) == "safe"
