"""Runs strict pyright for `make check`, over `PROGRAMS` and the examples that pyproject.toml lists for mypy."""

import json
import os
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from tests.support.npm import NO_NPM, installed

PYRIGHT = "1.1.414"
ROOT = Path(__file__).parents[2]
PROGRAMS = (
    "tests.type_checks.durations",
    "tests.type_checks.handlers",
    "tests.type_checks.sends",
    "tests.type_checks.summaries",
)


def pyright(*files: Path) -> subprocess.CompletedProcess[str] | str:
    """Check these files. Returns the ended process, or the reason why there is no pyright."""
    modules = installed("pyright", PYRIGHT, Path(sys.prefix) / f"pyright-{PYRIGHT}")
    if isinstance(modules, str):
        return modules
    with tempfile.TemporaryDirectory() as folder:
        config = {
            "include": [os.path.relpath(each, folder) for each in files],  # it ignores absolute paths
            "extraPaths": [str(ROOT)],
            "pythonVersion": "3.14",
            "typeCheckingMode": "strict",
            "reportUnknownVariableType": False,  # it reports each topic with `value=dict`
            "reportUnnecessaryTypeIgnoreComment": True,  # a line that is wrong on purpose must be reported
        }
        Path(folder, "pyrightconfig.json").write_text(json.dumps(config))
        words = ["node", str(modules / "pyright" / "index.js"), "--project", folder, "--pythonpath", sys.executable]
        return subprocess.run([*words, "--warnings"], capture_output=True, text=True, timeout=600, check=False)


def main() -> int:
    examples = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["mypy"]["modules"]
    names = [*examples, *PROGRAMS]
    done = pyright(*(ROOT / f"{name.replace('.', '/')}.py" for name in names))
    if isinstance(done, str):
        print(f"pyright {'is skipped' if done == NO_NPM else 'has failed'}: {done}", file=sys.stderr)
        return 0 if done == NO_NPM else 1
    print(f"pyright, {len(names)} programs: {done.stdout}{done.stderr}", end="")
    return done.returncode


if __name__ == "__main__":
    sys.exit(main())
