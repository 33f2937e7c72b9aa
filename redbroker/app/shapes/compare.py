"""Decides whether a reader can read all that a sender can write."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Literal

from redbroker.app.shapes.rules import UNCERTAIN_KINDS, FindingKind, Problem, Rules, TooManySteps
from redbroker.app.shapes.shape import TOO_LARGE, UNREADABLE, Shape

Verdict = Literal["safe", "breaks", "unknown"]
WHOLE_VALUE = "The value"


@dataclass(frozen=True)
class Finding:
    """A part of a value that breaks the reader, or that may.

    `path` and `sentence` read as one: "Placed.cents is missing". `example` is a whole value of the sender, as JSON.
    """

    path: str
    kind: FindingKind
    sentence: str
    example: Any = None

    @property
    def is_break(self) -> bool:
        """Whether it is certain to break the reader. Otherwise, that is not known."""
        return self.kind not in UNCERTAIN_KINDS


@dataclass(frozen=True)
class Comparison:
    """The verdict on a sender and a reader, and the findings that lead to it."""

    verdict: Verdict
    findings: tuple[Finding, ...] = ()


def compare(
    written: Shape, read: Shape, *, earlier: Sequence[Shape] | None = None, checks_none: bool = False
) -> Comparison:
    """Return whether a reader can read all that a sender can write.

    A reader's field with a default that the sender lacks is a break if the reader no longer gets it, and safe if it is
    new. `earlier` shows which it is: it is what senders have written so far. Without it, each such field is a break.

    `checks_none`: a whole value of None must fit the reader's type, as a reply must. That of a record need not.
    """
    try:
        rules = Rules(written, read, earlier)
        problems = rules.find_problems(checks_none=checks_none)
    except TooManySteps, RecursionError:
        return _make_unknown(TOO_LARGE)
    except TypeError, ValueError, ArithmeticError:  # a stored limit has the wrong type
        return _make_unknown(UNREADABLE)
    findings = tuple(map(_make_finding, problems))
    return Comparison(decide_verdict(findings), findings)


def decide_verdict(findings: Sequence[Finding]) -> Verdict:
    """Return the verdict that follows from the kinds of these findings. It is "safe" only if there is none."""
    if any(finding.is_break for finding in findings):
        return "breaks"
    return "unknown" if findings else "safe"


def _make_finding(problem: Problem) -> Finding:
    path = ".".join(filter(None, (problem.owner, *problem.path))) or WHOLE_VALUE
    return Finding(path, problem.kind, problem.sentence, problem.example if problem.is_break else None)


def _make_unknown(shape: Shape) -> Comparison:
    return Comparison("unknown", (Finding(WHOLE_VALUE, "unknown", f"cannot be compared: {shape.unknown_reason}"),))
