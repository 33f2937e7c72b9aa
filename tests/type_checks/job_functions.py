"""mypy knows the parameters and the result of a function that runs as a job."""

import functools
from collections.abc import Callable
from typing import Concatenate, assert_type

from redbroker import Job, RedBroker

work = RedBroker().queue("work")


@work.function
def resize(image: int, width: int = 800) -> str:
    return ""


@work.function(result=True)
async def export(job: Job, pages: int) -> bytes:
    return b""


@work.function
def untyped(image):  # type: ignore[no-untyped-def]
    return image


async def main() -> None:
    assert_type(await (await resize.send(7, width=1)).result(), str)
    assert_type(export.options(delay=1).blocking.send(pages=1).result(), bytes)
    assert_type(await export(1), bytes)
    await untyped.send(1)
    await resize.send("7")  # type: ignore[arg-type]
    export.blocking.send(1, 2)  # type: ignore[call-arg]


prices = RedBroker().queue("prices", value=str, answers=(KeyError,))


async def ask() -> None:
    assert_type(await resize.options(timeout="2s").request(7), str)
    assert_type(export.blocking.request(pages=1), bytes)
    assert_type(await prices.request("apple", reply=list[int], timeout=2), list[int])
    assert_type(prices.blocking.request("apple", reply=int), int)
    await resize.request("7")  # type: ignore[arg-type]
    await prices.request(7, reply=int)  # type: ignore[call-overload]


bulk = RedBroker().queue("bulk")


@work.function
@bulk.function(result=True)
async def compress(job: Job, image: int) -> bytes:
    return b""


async def choose_the_queue() -> None:
    assert_type(compress.options(queue=bulk).blocking.send(7).result(), bytes)
    assert_type(await compress(7), bytes)
    await compress.options(queue="bulk").send("7")  # type: ignore[arg-type]


class Session: ...


def with_session[**P, R](function: Callable[Concatenate[Session, P], R]) -> Callable[P, R]:
    @functools.wraps(function)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> R:
        return function(Session(), *args, **kwargs)

    return wrapper


@work.function(supplied=["session"])
@with_session
def rename(session: Session, user: int) -> str:
    return ""


def send_without_the_session() -> None:
    assert_type(rename.blocking.send(user=7).result(), str)
    rename.blocking.send(Session(), 7)  # type: ignore[arg-type, call-arg]


async def open_sets() -> None:
    async with compress.open_set(7) as images:
        assert_type(await images.add(compress.options(delay="1s"), 8), str)
        await images.add(compress, "8")  # type: ignore[arg-type]
    with compress.open_set("7") as users:  # type: ignore[arg-type]
        assert_type(users.add(rename, user=7), str)
