"""Runs pytest with the given arguments, and reports which statements of RedBroker have run. This is `make coverage`.

Tests kill many of their processes, and coverage.py loses what such a process has run. Its tracing also makes tests miss
their timeouts. So each module is compiled here with a probe before each block of statements, and stored as its `.pyc`
file. A probe sets one byte in a file that the process maps into memory. The sources stay as they are.

A block counts as a whole, also if an exception ends it early. Scripts that are not imported, Lua and C do not count.
"""

import ast
import importlib.util
import itertools
import marshal
import struct
import subprocess
import sys
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path

PACKAGES = ("redbroker", "workers")
HITS_PATH = Path("build/coverage.hits").absolute()
"""One byte for each block, which all processes share."""
DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
BRANCHING = (ast.If, ast.For, ast.AsyncFor, ast.While, ast.Try, ast.TryStar, ast.With, ast.AsyncWith, ast.Match)

MAP_HITS = f"""
with open({str(HITS_PATH)!r}, "r+b") as __hits__:
    __hits__ = __import__("mmap").mmap(__hits__.fileno(), 0)
"""
IMPORT_HITS = "from redbroker import __hits__"


@dataclass
class Block:
    """Statements that run one after the other, without a branch."""

    path: Path
    lines: list[int] = field(default_factory=list)
    """The first line of each statement."""


class Probes:
    """Compiles modules with probes. The probe of `blocks[n]` sets byte `n` of a file of hits."""

    def __init__(self) -> None:
        self.blocks: list[Block] = []

    def compile_module(self, path: Path) -> None:
        """Write the `.pyc` file that Python loads instead of this source."""
        module = ast.parse(path.read_bytes())
        module.body = self._add_probes(module.body, path)
        is_top = path.parts[-2:] == ("redbroker", "__init__.py")
        prologue = MAP_HITS if is_top else IMPORT_HITS
        preamble_length = len(list(itertools.takewhile(is_preamble, module.body)))
        module.body[preamble_length:preamble_length] = ast.parse(prologue).body

        code = compile(module, str(path), "exec", dont_inherit=True)
        source = path.stat()
        header = importlib.util.MAGIC_NUMBER + struct.pack("<3I", 0, int(source.st_mtime), source.st_size)  # PEP 552
        compiled_path = get_compiled_path(path)
        compiled_path.parent.mkdir(exist_ok=True)
        compiled_path.write_bytes(header + marshal.dumps(code))

    def _add_probes(self, statements: list[ast.stmt], path: Path) -> list[ast.stmt]:
        """Return the statements with a probe before each block. Nested statements are changed in place."""
        result = []
        block = None
        for statement in statements:
            if is_preamble(statement):
                result.append(statement)
                continue
            if block is None:
                block = Block(path)
                result.append(build_probe(len(self.blocks), statement))
                self.blocks.append(block)
            block.lines.append(statement.lineno)
            result.append(statement)
            if isinstance(statement, DEFINITIONS + BRANCHING) and not is_only_for_type_checkers(statement):
                self._add_nested_probes(statement, path)
            if isinstance(statement, BRANCHING):
                block = None
        return result

    def _add_nested_probes(self, statement: ast.stmt, path: Path) -> None:
        clauses = [statement, *getattr(statement, "handlers", []), *getattr(statement, "cases", [])]
        for clause in clauses:
            for name in ("body", "orelse", "finalbody"):
                if nested := getattr(clause, name, None):
                    setattr(clause, name, self._add_probes(nested, path))


def is_preamble(statement: ast.stmt) -> bool:
    """Return True for a docstring, `...` or an import from `__future__`. No probe may stand before these."""
    if isinstance(statement, ast.ImportFrom):
        return statement.module == "__future__"
    return isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)


def is_only_for_type_checkers(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.If) and ast.unparse(statement.test) == "TYPE_CHECKING"


def build_probe(number: int, statement: ast.stmt) -> ast.stmt:
    """Return the probe of a block, with the position of the block's first statement."""
    probe = ast.parse(f"__hits__[{number}] = 1").body[0]
    for node in ast.walk(probe):
        ast.copy_location(node, statement)
    return probe


def get_compiled_path(path: Path) -> Path:
    return Path(importlib.util.cache_from_source(str(path)))


def report(blocks: list[Block], root: Path) -> None:
    """Print the share of the statements that have run, and write the lines of the others into a file."""
    hits = HITS_PATH.read_bytes()
    missed_lines = defaultdict(list)
    for number, block in enumerate(blocks):
        if not hits[number]:
            missed_lines[block.path.relative_to(root)] += block.lines
    rows = [f"{path}: {' '.join(map(str, sorted(lines)))}\n" for path, lines in missed_lines.items()]
    (root / "build/coverage.txt").write_text("".join(rows))

    total = sum(len(block.lines) for block in blocks)
    covered = total - sum(map(len, missed_lines.values()))
    print(f"{covered:,} of {total:,} statements have run: {covered / total:.2%}. The others are in build/coverage.txt.")


def main(pytest_arguments: list[str]) -> int:
    """Measure the packages in the current folder, and return the exit code of pytest."""
    root = Path.cwd()
    paths = sorted(path for package in PACKAGES for path in (root / package).rglob("*.py"))
    HITS_PATH.parent.mkdir(exist_ok=True)
    probes = Probes()
    try:
        for path in paths:
            probes.compile_module(path)
        HITS_PATH.write_bytes(bytes(len(probes.blocks)))
        # To rewrite assertions, pytest would compile the modules of RedBroker again, because it has a plugin.
        command = [sys.executable, "-m", "pytest", "--assert=plain", *pytest_arguments]
        tests = subprocess.run(command, check=False)
    finally:
        for path in paths:
            get_compiled_path(path).unlink(missing_ok=True)
    report(probes.blocks, root)
    return tests.returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
