"""What the runner must know of a foreign test suite."""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path


class NotReady(Exception):
    """A suite cannot run. The text names the fix."""


@dataclass(frozen=True)
class Place:
    """Where a suite runs."""

    tree: Path
    scratch: Path
    """An empty folder for logs and test programs."""
    broker: str
    """HOST:PORT."""


@dataclass(frozen=True)
class Suite:
    """A suite consists of parts. Each part is one process, so that a crash or a hang ends no other part."""

    name: str
    prefix: str
    """The name of its tree is this text and the version."""
    parts: Callable[[Place], Iterable[str]]
    """Prepares the run, and returns the names of the parts. It can raise `NotReady`."""
    command: Callable[[Place, str], Sequence[str | Path]]
    """The command of a part."""
    result: str
    """A pattern for the result of a test in the output, with the groups `test`, `passed`, `failed` and `skipped`."""
    environment: Callable[[Place], Mapping[str, str | Path]] = lambda _: {}
    directory: str = "."
    """The working directory, inside the tree."""
    left_out: str = "(?!)"
    """A pattern for parts that do not run. Each counts as one skipped test."""
    parallel: int = 1
    alone: tuple[str, ...] = ()
    """Parts that other parts would disturb. They run first."""
    part_s: float = 600
    failure_code: int = 1
    """The exit code after a failed test. Any other except 0 means a crash."""
    node_id: int = 0
    port: int = 0
    """The port of the broker, if the tests accept no other."""
    settings: Mapping[str, str] = field(default_factory=dict)
    """Settings of the worker that correspond to the suite's own Kafka."""

    def tree_in(self, folder: Path) -> Path | None:
        """Return the tree with the highest version."""
        trees = [path for path in folder.glob(f"{self.prefix}[0-9]*") if path.is_dir()]
        return max(trees, key=lambda path: [int(number) for number in re.findall(r"\d+", path.name)], default=None)
