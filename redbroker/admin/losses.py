"""The rule for changes that delete: one that loses unhandled records says whose they are, and needs a confirmation.

The plan of a change has warnings, and those about such records are a `Loss`. A confirmation covers the groups and
topics that it has named. It is not tied to the numbers, because these grow for as long as a producer runs.
"""

import hashlib
from collections.abc import Iterable
from typing import Self


class Loss(str):
    """A warning that records of a topic are lost before their owner has handled them."""

    __slots__ = ("token",)

    token: str
    """It stands for the topic and the owner in a form, also for one whose name the user may not see."""

    def __new__(cls, sentence: str, *, topic: str, owner: str | None = None) -> Self:
        loss = super().__new__(cls, sentence)
        loss.token = hashlib.sha256(f"{topic} {owner or ''}".encode(errors="replace")).hexdigest()[:8]
        return loss


def has_losses(warnings: Iterable[str], *, confirmed: str = "") -> bool:
    """Return whether a change loses unhandled records, other than those `confirmed` (a result of `format_losses`)."""
    return not _collect_tokens(warnings) <= set(confirmed.split())


def format_losses(warnings: Iterable[str]) -> str:
    """Return the value of a form's field that confirms the losses among these warnings."""
    return " ".join(sorted(_collect_tokens(warnings)))


def _collect_tokens(warnings: Iterable[str]) -> set[str]:
    return {warning.token for warning in warnings if isinstance(warning, Loss)}
