"""If a decorator supplies an argument, a job still does what a direct call does."""

import functools
import itertools
from collections.abc import Callable
from typing import Any
from uuid import UUID

import pytest

from redbroker import Job, RedBroker, Retry
from redbroker.features.jobs.app.signature import Signature, UnknownCall

pytestmark = pytest.mark.slow


class Session:
    """JSON cannot store it."""


SESSION = Session()
Function = Callable[..., Any]


def pass_first(function: Function) -> Function:
    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return function(SESSION, *args, **kwargs)

    return wrapper


def pass_second(function: Function) -> Function:
    @functools.wraps(function)
    def wrapper(user: Any, *args: Any, **kwargs: Any) -> Any:
        return function(user, SESSION, *args, **kwargs)

    return wrapper


def pass_keyword(function: Function) -> Function:
    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return function(*args, session=SESSION, **kwargs)

    return wrapper


def set_keyword(function: Function) -> Function:
    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        kwargs["session"] = SESSION
        return function(*args, **kwargs)

    return wrapper


def pass_nothing(function: Function) -> Function:
    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    return wrapper


def session_first(session: Session, user: UUID, name: str = "", force: bool = False) -> Any:
    return session, user, name, force


def session_second(user: UUID, session: Session, name: str = "", force: bool = False) -> Any:
    return session, user, name, force


def session_last(user: UUID, name: str = "", force: bool = False, *, session: Session) -> Any:
    return session, user, name, force


def two_sessions(session: Session, second: Session, user: UUID, name: str = "", force: bool = False) -> Any:
    return session, second, user, name, force


def positional_only(session: Session, user: UUID, /, name: str = "", force: bool = False) -> Any:
    return session, user, name, force


def session_after_positional_only(user: UUID, /, session: Session, name: str = "", force: bool = False) -> Any:
    return session, user, name, force


FUNCTIONS = {
    "first": pass_first(session_first),
    "second": pass_second(session_second),
    "keyword": pass_keyword(session_last),
    "keyword for the second": pass_keyword(session_second),
    "keyword for the first": set_keyword(session_first),
    "stacked": pass_nothing(pass_first(pass_first(two_sessions))),
    "positional only": pass_first(positional_only),
    "keyword after positional only": pass_keyword(session_after_positional_only),
}
VALUES = {"user": UUID(int=1), "name": "ann", "force": True}


def make_signature(function: Function) -> Signature:
    supplied = ["session", "second"] if function.__name__ == "two_sessions" else ["session"]
    return Signature(function, "f", supplied)


def run_as_job(function: Function, *args: Any, **kwargs: Any) -> Any:
    signature = make_signature(function)
    arguments = signature.decode(signature.encode(args, kwargs))
    by_position, by_name = signature.bind(arguments, None)
    return function(*by_position, **by_name)


@pytest.mark.parametrize("function", FUNCTIONS.values(), ids=FUNCTIONS)
def test_a_sender_accepts_the_calls_that_the_function_accepts(function: Function) -> None:
    successes = 0
    for position_count, keyword_count in itertools.product(range(4), repeat=2):
        args = list(VALUES.values())[:position_count]
        for keywords in itertools.combinations(VALUES, keyword_count):
            kwargs = {keyword: VALUES[keyword] for keyword in keywords}
            try:
                expected = function(*args, **kwargs)
            except TypeError as error:
                if "multiple values for argument 'session'" in str(error):
                    continue  # a job can do more than the direct call, because its arguments have names
                with pytest.raises(TypeError):
                    make_signature(function).encode(tuple(args), kwargs)
            else:
                assert run_as_job(function, *args, **kwargs) == expected
                successes += 1
    assert successes >= 4


async def test_an_async_function_gets_its_session_and_its_job() -> None:
    app = RedBroker()
    calls = []

    def with_session(function: Function) -> Function:
        @functools.wraps(function)
        async def wrapper(*args: Any, **kwargs: Any) -> Any:
            return await function(SESSION, *args, **kwargs)

        return wrapper

    @app.queue("users").function(supplied=["session"])
    @with_session
    async def rename(session: Session, job: Job, user: int) -> None:
        calls.append((session, job.attempt, user))

    async with app.test() as t:
        await rename(1)
        await rename.send(2)
        await t.settle()
        assert await t.jobs(rename) == [{"user": 2}]
    assert calls == [(SESSION, 1, 1), (SESSION, 1, 2)]


def test_variable_arguments_work_but_cannot_replace_a_supplied_one() -> None:
    function = pass_first(lambda session, user, *rest, **more: (session, user, rest, more))
    assert run_as_job(function, 1, 2, name="ann") == (SESSION, 1, (2,), {"name": "ann"})
    with pytest.raises(TypeError, match="'session' is the name of a parameter"):
        run_as_job(function, 1, session="other")
    with pytest.raises(UnknownCall, match="supplied"):
        make_signature(function).decode(b'{"function":"f","arguments":{"user":1,"session":7}}')


@pytest.mark.parametrize(
    ("function", "supplied", "message"),
    [
        (session_first, ["session"], "has no decorator"),
        (pass_first(session_first), ["sesion"], "'sesion', which is no parameter"),
        (pass_first(session_first), "session", "it is a list"),
        (pass_keyword(lambda **more: None), ["more"], "'more', which is no parameter"),
    ],
)
def test_a_wrong_option_is_rejected_at_the_declaration(function: Function, supplied: Any, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        RedBroker().queue("users").function(name="f", supplied=supplied)(function)


def test_without_the_option_a_decorator_does_not_change_what_is_stored() -> None:
    signature = Signature(pass_first(lambda session, user=None: None), "f")
    assert signature.encode((7,), {}) == b'{"function":"f","arguments":{"session":7}}'


@pytest.mark.parametrize("decorator", [pass_first, pass_keyword])
async def test_without_the_option_each_error_names_it(decorator: Function) -> None:
    app = RedBroker()
    users = app.queue("users", retry=Retry(attempts=1))
    with pytest.raises(TypeError, match=r"JSON cannot store.*supplied="):
        users.function(decorator(session_first))

    @users.function
    @decorator
    def rename(session: str, user: int) -> None: ...

    with pytest.raises(UnknownCall, match="supplied="):
        rename.signature.decode(b'{"function":"rename","arguments":{"user":1}}')
    async with app.test() as t:
        with pytest.raises(TypeError, match=r"missing a required argument.*supplied="):
            await rename.send(1)
        with pytest.raises(TypeError, match=r"would not call.*supplied="):
            await rename.send(SESSION, 1)
        await rename.send("placeholder", 1)
        await t.settle()
        [dead_letter] = await t.records(users.options.dlq)
        assert b"supplied=" in dict(dead_letter.headers)["redbroker-traceback"]
        assert len(t.failures) == 1
