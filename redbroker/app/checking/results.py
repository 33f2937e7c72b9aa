"""The results of a check. Their fields are the keys of `--format json`."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

from redbroker.base.types import BROADCAST

if TYPE_CHECKING:
    from redbroker.app.shapes.compare import Finding, Verdict


@dataclass(frozen=True)
class Result:
    """The verdict on this app and one reader or sender, or on the records that wait for one of its groups.

    role      of this app
    group     the group or queue that reads. Empty if it is not known
    service   the other side. Empty for a backlog, or if it is not known
    summary   the verdict as a sentence
    order     how to deploy without the break, and `steps` what each deploy needs
    """

    verdict: Verdict
    role: Literal["sender", "reader", "backlog"]
    topic: str
    group: str
    service: str
    summary: str
    findings: tuple[Finding, ...] = ()
    order: str = ""
    steps: tuple[str, ...] = ()


def join_names(names: Iterable[str], word: str = "and") -> str:
    """Return each name once, as in "a, b and c"."""
    *first_names, last_name = dict.fromkeys(names)
    return f"{', '.join(first_names)} {word} {last_name}" if first_names else last_name


def name_reader(group: str, *, is_queue: bool) -> str:
    if group == BROADCAST:
        return "the broadcast handler"
    return f"the queue {group}" if is_queue else f"the group {group}"
