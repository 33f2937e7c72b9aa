"""Checks what the processes of a run have recorded: which package they have imported, and which code they have run."""

import json
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from fnmatch import fnmatch
from pathlib import Path

from tests.support.programs import ROOT
from tests.system.earlier.releases import NOT_RUN

PACKAGE = (ROOT / "redbroker").resolve()
BLOCK = re.compile(r"^```python\n(.*?)^```", re.MULTILINE | re.DOTALL)
NOT_COMPARED = re.compile(r"^(#.*)?$|localhost:|127\.0\.0\.1:|RedBroker\(\)|while True:")
"""Lines without code, and those in which tests put the address of their server, or end a loop."""


@dataclass
class Evidence:
    """What `additions/recorder.py` has written."""

    packages: Counter[Path] = field(default_factory=Counter)
    """The number of processes that have imported `redbroker`, by its folder."""
    sources: set[frozenset[str]] = field(default_factory=set)
    """The lines of each piece of code that a process has compiled."""

    @classmethod
    def read(cls, folder: Path) -> Evidence:
        """Read the files of all processes."""
        evidence = cls()
        for path in folder.glob("*.jsonl"):
            # A process that was killed can leave half a line at the end.
            *lines, _ = path.read_text().split("\n")
            for kind, value in map(json.loads, lines):
                if kind == "package":
                    evidence.packages[Path(value).resolve()] += 1
                else:
                    evidence.sources.add(frozenset(value.splitlines()))
        return evidence

    def has_run(self, code: str) -> bool:
        """Return whether a process has compiled this code, alone or as part of more. The tests check its effects."""
        lines = {line for line in code.splitlines() if not NOT_COMPARED.search(line)}
        return any(lines <= source for source in self.sources)


def check_package(evidence: Evidence) -> list[str]:
    """Print how many processes have imported today's package. Return a problem if none has, or one has another."""
    print(f"{evidence.packages[PACKAGE]} processes have imported {PACKAGE}")
    if not evidence.packages:
        return ["no process has imported redbroker; fix: see the errors of pytest above"]
    return [
        f"{count} processes have imported {package}, which is not today's; fix: unset PYTHONPATH, or run make clean"
        for package, count in evidence.packages.items()
        if package != PACKAGE
    ]


def list_code(tree: Path) -> Iterator[tuple[Path, int, str]]:
    """Yield the file, the first line's number and the code of each example and each Python block of the manual."""
    for path in sorted(tree.glob("examples/**/*.py")):
        yield path.relative_to(tree), 1, path.read_text()
    for path in [tree / "README.md", *sorted(tree.glob("docs/**/*.md"))]:
        page = path.read_text()
        for block in BLOCK.finditer(page):
            line = page.count("\n", 0, block.start(1)) + 1
            yield path.relative_to(tree), line, block[1]


def check_code(evidence: Evidence, tree: Path) -> list[str]:
    """Print which code of a release has run. Return a problem for each piece that has not, unless NOT_RUN says why."""
    problems = []
    run_by_suffix: Counter[str] = Counter()
    excused: Counter[str] = Counter()
    for path, line, code in list_code(tree):
        patterns = [pattern for pattern in NOT_RUN if fnmatch(str(path), pattern)]
        if evidence.has_run(code):
            run_by_suffix[path.suffix] += 1
        elif patterns:
            excused[patterns[0]] += 1
        else:
            problems.append(
                f"{path}:{line} has not run; fix: if no test of it has failed, add one to"
                " tests/system/earlier/additions/untested.py"
            )
    print(f"run: {run_by_suffix['.py']} files of examples, and {run_by_suffix['.md']} Python blocks of the manual")
    for pattern, count in excused.items():
        print(f"not run: {count} blocks of {pattern}: {NOT_RUN[pattern]}")
    print("not run: manifests, settings and commands without a test in TESTS: they need the reader's servers and data")
    if not run_by_suffix:
        problems.append("no code has run; fix: correct the commit or TESTS in tests/system/earlier/releases.py")
    return problems
