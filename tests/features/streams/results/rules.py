"""The list of all kinds of steps. `streams.py`, `tables.py`, `windows.py` and `joins.py` add their rules to it."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from tests.features.streams.results.program import Program
from tests.features.streams.results.relations import Relation, Stream

FACTORS = range(2, 97)
KEY_TYPES = ("str", "str", "str", "int")
TTLS_MS = (None, None, None, 2_000, 5_050)
IDLE_MS = 2_000


class Scope(NamedTuple):
    """What a rule knows besides its inputs and options: the program, and the name of the step."""

    program: Program
    name: str

    @property
    def grace_ms(self) -> int:
        """Just what the input needs. The delays of earlier steps must need no more."""
        return self.program.disorder_ms

    @property
    def idle_argument(self) -> str:
        """The code of `idle=`, for the end of a call; empty if the program does not use it."""
        return f', idle="{IDLE_MS}ms"' if self.program.has_idle else ""

    def is_in_time_order(self, stream: Stream) -> bool:
        """Return whether the rows of a stream arrive in the order of time."""
        return not self.program.disorder_ms and not stream.is_delayed and not any(row.is_late for row in stream.rows)


class Rule(NamedTuple):
    """One kind of step.

    evaluate   `evaluate(scope, *inputs, **options)` returns the code and the result of a step, or raises Undefined
    weight     how often it is drawn
    choices    what each option can be
    """

    evaluate: Callable[..., Relation]
    input_types: tuple[type[Relation], ...]
    weight: int
    choices: Mapping[str, Sequence[Any]]


RULES: dict[str, Rule] = {}


def rule(*input_types: type[Relation], weight: int = 1, **choices: Sequence[Any]) -> Callable[[Any], Any]:
    """Add a function to `RULES`, under its name."""

    def add_rule(evaluate: Callable[..., Relation]) -> Callable[..., Relation]:
        RULES[evaluate.__name__] = Rule(evaluate, input_types, weight, choices)
        return evaluate

    return add_rule
