"""If a decorator supplies an argument, a job still does what a direct call does."""

from __future__ import annotations

import functools
import inspect
import itertools
from collections.abc import Callable
from typing import Any
from uuid import UUID

import pytest

from redbroker import Job, RedBroker
from redbroker.app.jobs.signature import Signature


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


def pass_unless_given(function: Function) -> Function:
    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        kwargs.setdefault("session", "default")
        return function(*args, **kwargs)

    return wrapper


def convert_first(function: Function) -> Function:
    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        if not args:
            return function(**kwargs | {"user": str(kwargs["user"])})
        first, *args = args
        return function(str(first), *args, **kwargs)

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


def two_sessions(first: Session, second: Session, user: UUID, name: str = "", force: bool = False) -> Any:
    return first, second, user, name, force


def no_session(user: UUID, name: str = "", force: bool = False) -> Any:
    return user, name, force


FUNCTIONS = {
    "first": pass_first(session_first),
    "second": pass_second(session_second),
    "keyword": pass_keyword(session_last),
    "keyword for the second": pass_keyword(session_second),
    "keyword for the first": set_keyword(session_first),
    "stacked": pass_nothing(pass_first(pass_first(two_sessions))),
    "converted": convert_first(no_session),
    "nothing": pass_nothing(no_session),
}
VALUES = {"user": UUID(int=1), "name": "ann", "force": True}


def run_as_job(function: Function, *args: Any, **kwargs: Any) -> Any:
    return run_stored_job(function, Signature(function, "f").encode(args, kwargs))


def run_stored_job(function: Function, value: bytes) -> Any:
    signature = Signature(function, "f")
    by_position, by_name = signature.bind(signature.decode(value), None)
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
            except (TypeError, KeyError):
                with pytest.raises(TypeError):
                    Signature(function, "f").encode(tuple(args), kwargs)
            else:
                assert run_as_job(function, *args, **kwargs) == expected
                successes += 1
    assert successes >= 4


def test_a_sender_may_pass_what_a_decorator_only_adds_if_it_is_missing() -> None:
    function = pass_unless_given(lambda user, session: (user, session))
    assert run_as_job(function, 1) == (1, "default")
    assert run_as_job(pass_unless_given(lambda user, *, session: session), 1, session="other") == "other"


def take_keyword_only(function: Function) -> Function:
    @functools.wraps(function)
    def wrapper(*, user: int = 0, name: str = "") -> Any:
        return function(user, name)

    return wrapper


def pop_keyword(function: Function) -> Function:
    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        user = kwargs.pop("user", 0)
        return function(user, *args, **kwargs)

    return wrapper


@pytest.mark.parametrize("decorator", [take_keyword_only, pop_keyword])
def test_an_argument_that_a_decorator_takes_by_name_and_passes_by_position_is_sent(decorator: Function) -> None:
    function = decorator(lambda user=0, name="": (user, name))
    assert run_as_job(function, user=1, name="ann") == (1, "ann")


def test_an_argument_that_a_decorator_only_converts_stays_required() -> None:
    def mail(email: str) -> None: ...

    @functools.wraps(mail)
    def wrapper(*args: Any, **kwargs: Any) -> None:
        if "email" in kwargs:
            kwargs["email"] = kwargs["email"].lower()
        mail(*args, **kwargs)

    with pytest.raises(TypeError, match="missing a required argument: 'email'"):
        Signature(wrapper, "f").encode((), {})


def test_a_decorator_may_be_an_object_that_copies_the_code_of_its_function() -> None:
    class Traced:
        def __init__(self, function: Function) -> None:
            functools.update_wrapper(self, function)
            self.__code__ = function.__code__
            self._function = function

        def __call__(self, *args: Any, **kwargs: Any) -> Any:
            return self._function(*args, **kwargs)

    assert run_as_job(Traced(no_session), UUID(int=1)) == (UUID(int=1), "", False)


def test_a_decorator_of_a_method_may_supply_an_argument() -> None:
    class Users:
        @pass_second
        def rename(self, session: Session, user: int) -> Any:
            return session, user

    assert run_as_job(Users().rename, 1) == (SESSION, 1)


def test_jobs_whose_sender_did_not_know_of_the_decorator_still_run() -> None:
    function = pass_first(lambda session, user=None, **more: (session, user, more))
    assert run_stored_job(function, b'{"function":"f","arguments":{"session":7}}') == (SESSION, 7, {})
    assert run_as_job(function, "session") == (SESSION, "session", {})


def test_any_other_wrapper_must_state_its_signature() -> None:
    wrapper: Any = functools.wraps(session_first)(lambda *args: session_first(SESSION, *args))
    with pytest.raises(TypeError, match="give its wrapper a `__signature__`"):
        Signature(wrapper, "f")
    wrapper.__signature__ = inspect.signature(no_session)
    assert run_as_job(wrapper, UUID(int=1)) == (SESSION, UUID(int=1), "", False)


async def test_an_async_function_gets_its_session_and_its_job() -> None:
    app = RedBroker()
    calls = []

    def with_session(function: Function) -> Function:
        @functools.wraps(function)
        async def wrapper(*args: Any, **kwargs: Any) -> Any:
            return await function(SESSION, *args, **kwargs)

        return wrapper

    @app.queue("users").function
    @with_session
    async def rename(session: Session, job: Job, user: int) -> None:
        calls.append((session, job.attempt, user))

    async with app.test() as t:
        await rename(1)
        await rename.send(2)
        await t.settle()
        assert await t.jobs(rename) == [{"user": 2}]
    assert calls == [(SESSION, 1, 1), (SESSION, 1, 2)]
