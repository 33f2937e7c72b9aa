"""When to retry a failed record or job.

A handler's failed record waits in its place, in front of its key: see `handlers/order/waiting_keys.py`. Headers of the
record hold the state of its attempts: see `client/failure_headers.py`. With `keep_order=False`, it moves aside instead:

    orders ──fails──► orders.billing.retry-1 ──fails──► orders.billing.retry-2 … ──fails──► the dead-letter topic
                      due in backoff_s                  due in 2 * backoff_s

Each attempt has its own retry topic, and so its own delay. Therefore the records of a retry topic are due in the order
of their offsets, and the reader waits only for the first. Each subscription reads its retry topics by a pattern, which
also finds those of earlier settings.
"""

from dataclasses import KW_ONLY, dataclass, fields, replace
from typing import TYPE_CHECKING, Literal

from redbroker.base.arguments import check_numbers, check_whole_number
from redbroker.base.durations import Duration, to_seconds

__all__ = ["Retry", "check_job_retry", "choose_handler_retry", "list_causes"]

USUAL_ATTEMPTS_MAX = 20
"""The most retry topics of a handler, and the most attempts of a job that cannot be read."""
UNLIMITED_ATTEMPTS = 1_000_000_000
"""Stands for `attempts=None`. At one attempt per second, it lasts for 31 years, and it fits into Kafka's integers."""
DEFAULT_BACKOFF_MAX_S = 300.0
CAUSES_MAX = 100


class DefaultAttempts(int):
    """Marks the number of attempts that a `Retry` has if the program gives none. Copies of the `Retry` keep it."""


DEFAULT_ATTEMPTS = DefaultAttempts(5)


@dataclass(frozen=True, slots=True)
class Retry:
    """How often and when a failed record or job is handled again. Pass it as `retry=` to `subscribe` or `app.queue`.

    attempts       how often it is handled at most, including the first time. Then it becomes a dead letter. None means
                   no limit, and is stored as a billion. Default: no limit for a handler without `dlq`, otherwise 5
    backoff        `exp`: each delay is `factor` times the one before. `fixed`: each delay is `backoff_s`
    backoff_s      the delay after the first attempt: seconds, a timedelta, or a string such as "500ms"
    backoff_max_s  the longest delay. Default: five minutes, or `backoff_s` if that is longer
    factor         by how much the delay grows with `exp`: 1 or more
    on             the exceptions that are retried. After others, it becomes a dead letter at once. For that, a handler
                   needs `dlq` or a number of `attempts`; otherwise its record waits after any exception
    keep_order     later records with the same key wait until the failed one is done or a dead letter. For handlers,
                   that is the default. With False, it waits in a retry topic, and they overtake it. With True, records
                   without a key wait for each other even if the attempts are limited. Queues reject True
    outage_on      the exceptions that mean that something the function needs is away, also as the cause of another
                   one. The record or job waits, and uses no attempt, unless most other calls succeed meanwhile. A
                   record holds up its key, and a job does not. The database of an inbox or outbox needs no entry,
                   except for a job that `attempts` and `on` would not retry

    With `on=()`, no exception is retried. A job then runs again only if its process has died or it raises `TryAgain`.
    An argument that is out of range raises ValueError.

        >>> [Retry(attempts=5, backoff_s="1s").pause_s(attempt) for attempt in (1, 2, 3, 4)]
        [1.0, 2.0, 4.0, 8.0]
    """

    attempts: int = DEFAULT_ATTEMPTS
    backoff: Literal["exp", "fixed"] = "exp"
    backoff_s: float = 1.0
    backoff_max_s: float = DEFAULT_BACKOFF_MAX_S
    factor: float = 2.0
    on: tuple[type[Exception], ...] = (Exception,)
    _: KW_ONLY  # the fields of a subclass keep their positions
    keep_order: bool | None = None
    outage_on: tuple[type[Exception], ...] = ()

    if TYPE_CHECKING:  # the arguments are any durations, and the fields are seconds

        def __init__(
            self,
            attempts: int | None = ...,
            backoff: Literal["exp", "fixed"] = ...,
            backoff_s: Duration = ...,
            backoff_max_s: Duration = ...,
            factor: float = ...,
            on: tuple[type[Exception], ...] = ...,
            *,
            keep_order: bool | None = ...,
            outage_on: tuple[type[Exception], ...] = ...,
        ) -> None: ...

    def __post_init__(self) -> None:
        """Convert the durations to seconds, and raise ValueError or TypeError for an invalid argument."""
        check_numbers(factor=self.factor)
        for name in ("backoff_s", "backoff_max_s"):
            object.__setattr__(self, name, to_seconds(name, getattr(self, name)))
        if self.backoff_max_s is DEFAULT_BACKOFF_MAX_S:  # the same object, so the caller has passed none
            object.__setattr__(self, "backoff_max_s", max(DEFAULT_BACKOFF_MAX_S, self.backoff_s))
        object.__setattr__(self, "attempts", _parse_attempts(self.attempts))
        if self.backoff not in ("exp", "fixed"):
            raise ValueError(f"backoff = {self.backoff!r} is wrong: exp or fixed.")
        if self.backoff_s > self.backoff_max_s:
            raise ValueError(
                f"backoff_s = {self.backoff_s} is wrong: 0 to backoff_max_s, {self.backoff_max_s}."
                " Fix: raise backoff_max_s, or remove it."
            )
        if self.factor < 1:
            raise ValueError(f"factor = {self.factor} is wrong: 1 or more.")
        if not isinstance(self.keep_order, bool | None):
            raise TypeError(f"keep_order = {self.keep_order!r} is wrong: True or False.")
        for name in ("on", "outage_on"):
            classes = getattr(self, name)
            try:
                isinstance(self, classes)  # only to find out whether `isinstance` accepts them
            except TypeError:
                message = f"{name} = {classes!r} is wrong: a tuple of exceptions, as in {name}=(TimeoutError,)."
                raise ValueError(message) from None

    def __repr__(self) -> str:
        """Show all fields, but `attempts`, `keep_order` and `outage_on` only if they are set."""
        is_unset = {
            "attempts": isinstance(self.attempts, DefaultAttempts),
            "keep_order": self.keep_order is None,
            "outage_on": not self.outage_on,
        }
        names = [field.name for field in fields(self) if not is_unset.get(field.name)]
        arguments = ", ".join(f"{name}={getattr(self, name)!r}" for name in names)
        return f"{type(self).__qualname__}({arguments})"

    def pause_s(self, attempt: int) -> float:
        """Return the delay in seconds between this failed attempt and the next one. The first attempt is 1."""
        delay_s = self.backoff_s
        if self.backoff == "exp" and delay_s:
            try:
                delay_s *= float(self.factor) ** (attempt - 1)
            except OverflowError:
                delay_s = self.backoff_max_s
        return float(min(delay_s, self.backoff_max_s))

    def again(self, attempt: int, error: BaseException) -> bool:
        """Return whether another attempt follows if this one has failed with `error`. The first attempt is 1."""
        return attempt < self.attempts and self._is_retriable(error)

    def _is_retriable(self, error: BaseException) -> bool:
        """Return whether `on` lists the exception, or all exceptions of an exception group."""
        if isinstance(error, BaseExceptionGroup) and not isinstance(error, self.on):
            return all(map(self._is_retriable, error.exceptions))
        return isinstance(error, self.on)

    def _lists_as_outage(self, error: BaseException) -> bool:
        """Return whether `outage_on` lists the exception, or one of its causes."""
        return bool(self.outage_on) and any(isinstance(cause, self.outage_on) for cause in list_causes(error))


def _parse_attempts(attempts: int | None) -> int:
    """Return the number for the argument `attempts`. Raises ValueError or TypeError if it is wrong."""
    if attempts is None:
        return UNLIMITED_ATTEMPTS
    if isinstance(attempts, DefaultAttempts):
        return attempts
    count = check_whole_number("attempts", attempts)
    if count < 1:
        raise ValueError(f"attempts = {count} is wrong: 1 or more, including the first one, or None for no limit.")
    return min(count, UNLIMITED_ATTEMPTS)


def list_causes(error: BaseException) -> list[BaseException]:
    """Return an exception and those that its traceback shows: causes, contexts and the members of groups."""
    causes = [error]
    for cause in causes:  # the list grows
        linked = [cause.__cause__ if cause.__suppress_context__ else cause.__context__]
        if isinstance(cause, BaseExceptionGroup):
            linked += cause.exceptions
        causes += [other for other in linked if other is not None]
        del causes[CAUSES_MAX:]  # causes can form a cycle
    return causes


def choose_handler_retry(given: Retry | None, *, has_dlq: bool) -> Retry:
    """Return the `Retry` that is in effect for a handler, from its option `retry`, and whether it has a `dlq`.

    Only a program that gives `dlq` or a number of attempts wants dead letters. For any other, each record waits until
    it succeeds, whatever it has raised.
    """
    if given is None:
        given = Retry(attempts=1) if has_dlq else Retry()
    retry = replace(given, keep_order=given.keep_order is not False)
    has_number = not isinstance(given.attempts, DefaultAttempts) and given.attempts != UNLIMITED_ATTEMPTS
    if has_dlq or has_number:
        return retry
    return replace(retry, attempts=UNLIMITED_ATTEMPTS, on=(Exception,))


def check_job_retry(retry: object) -> None:
    """Raise TypeError if `retry` of a queue or job function is no `Retry`, and ValueError if it has `keep_order`."""
    if not isinstance(retry, Retry):
        raise TypeError(f"retry = {retry!r} is wrong: it is a Retry, as in Retry(attempts=3).")
    if retry.keep_order:
        raise ValueError(
            "Retry(keep_order=True) is not for jobs: they run in any order. Fix: remove keep_order, or send the work"
            " to a topic with a key, and handle it with subscribe(retry=…)."
        )
