"""A finding of a check, as `redbroker doctor` and the start of a process report it."""

from dataclasses import dataclass, field
from typing import Literal

Kind = Literal["", "failed_start", "evicts_any_key", "no_append_only_file", "lazy_fsync"]


@dataclass(frozen=True, slots=True)
class Finding:
    """One fact about a server, its consequence, and how to fix it.

    `sentence` states the fact, and `loses` the consequence. Both names are keys in the JSON of `redbroker doctor`.
    """

    level: Literal["risk", "note", "advice"]
    server: str
    sentence: str
    """What was found, such as "repl-timeout is 60"."""
    loses: str
    """The consequence: what can be lost or go wrong because of it."""
    fix: str = ""
    is_tolerated: bool = False
    """Whether this risk is only reported: it does not make `redbroker doctor` fail."""
    problem_kind: str = field(default="", compare=False)
    """The kind of the problem that says the same, if there is one."""
    kind: Kind = field(default="", compare=False)
    """What was found, for the few findings that other code treats specially. No code may read that from `sentence`."""
    slot: int | None = field(default=None, compare=False)
    """The slot that is open, if it is about one."""

    @property
    def may_refuse_start(self) -> bool:
        """Whether a master with this finding can keep a process that writes from starting."""
        return self.kind in ("evicts_any_key", "no_append_only_file")

    def __str__(self) -> str:
        """Format the finding as `<server>: <what was found>: <its consequence>. Fix: <fix>`."""
        description = f"{self.server}: {self.sentence}: {self.loses}."
        if self.fix:
            description += f" Fix: {self.fix}"
        if self.fix.startswith("CONFIG SET"):
            description += " (to keep it after a restart: CONFIG REWRITE, or add it to the server's command line)"
        return description
