"""`make test-last-release` runs the examples and the manual's code of the last release with today's package.

The release is unpacked from the git history without its package, and its own tests run its code, with only the
upgrade steps applied. Arguments are passed to pytest. They can select fewer tests, so with arguments, code that has not
run is no failure.
"""

import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import venv
from pathlib import Path

from tests.system.earlier.evidence import Evidence, check_code, check_package
from tests.system.earlier.releases import DESELECTED, EDITS, LAST_RELEASE, TESTS, UPGRADE_STEPS, UPGRADE_VARIABLES
from tests.system.faults.versions import find_commit, git

ADDITIONS = Path(__file__).with_name("additions")
COMMAND = """#!{python}
from importlib.metadata import distribution
raise SystemExit(distribution({name!r}).entry_points[{name!r}].load()())
"""


def replace_strings(path: Path, replacements: dict[str, str]) -> None:
    """Rewrite a file with each key of `replacements` replaced by its value."""
    source = path.read_text()
    for old, new in replacements.items():
        source = source.replace(old, new)
    path.write_text(source)


def unpack(tree: Path) -> None:
    """Write the files of the release, except its package, into `tree`, and adapt them."""
    archive = git("archive", find_commit(LAST_RELEASE), "--", ".", ":(exclude)redbroker")
    archive.check_returncode()
    tree.mkdir(parents=True)
    subprocess.run(["tar", "-x", "-C", str(tree)], input=archive.stdout, check=True)
    own_edits = tree / "tests/system/earlier"  # the release's own lists of replacements
    tests = [path for path in tree.glob("tests/**/*.py") if path.parent != own_edits]
    for path in tests:
        replace_strings(path, EDITS)
    for path in [tree / "README.md", *tree.glob("docs/**/*.md"), *tree.glob("examples/**/*.py"), *tests]:
        for replacements in UPGRADE_STEPS.values():
            replace_strings(path, replacements)
    shutil.copytree(ADDITIONS, tree / "additions", ignore=shutil.ignore_patterns("__pycache__"))


def create_environment(folder: Path, tree: Path) -> Path:
    """Create a virtual environment with the modules of `tree` and today's packages, and return its Python.

    Each of its processes imports the recorder. PYTHONPATH would miss the children that get other variables.
    """
    venv.create(folder, symlinks=True)
    own_packages = Path(sysconfig.get_path("purelib", scheme="venv", vars={"base": str(folder)}))
    todays_packages = sysconfig.get_path("purelib")
    lines = [
        str(tree),
        f"import site; site.addsitedir({todays_packages!r})",
        "import additions.recorder; additions.recorder.start()",
    ]
    (own_packages / "earlier.pth").write_text("\n".join(lines))
    python = folder / "bin" / "python"
    for name in ("redbroker", "pytest", "gunicorn"):  # the commands that the manual calls
        command = python.with_name(name)
        command.write_text(COMMAND.format(python=python, name=name))
        command.chmod(0o755)
    return python


def select_tests(tree: Path) -> list[str]:
    """Return pytest's names for the tests of the release that `TESTS` selects."""
    selected = []
    for entry in TESTS:
        pattern, separator, function = entry.partition("::")
        paths = [path for path in sorted(tree.glob(pattern)) if function in path.read_text()]
        selected += [f"{path.relative_to(tree)}{separator}{function}" for path in paths]
    return selected


def run_tests(folder: Path, arguments: list[str]) -> int:
    """Unpack the release into a folder, and run its tests and the added ones. Return the exit code of pytest."""
    tree = folder / "release"
    unpack(tree)
    python = create_environment(folder / "venv", tree)
    command = [
        *(str(python), "-m", "pytest"),
        *("-c", "additions/pytest.ini", "--rootdir", ".", "--basetemp", str(tree.with_name("tmp"))),
        *("-n", "2", "--dist", "loadfile"),
        *(f"--deselect={name}" for name in DESELECTED),
        *select_tests(tree),
        "additions/untested.py",
        *arguments,
    ]
    # Without it, each process would compile the release's tests and examples again.
    variables = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
    return subprocess.run(command, cwd=tree, env=variables | UPGRADE_VARIABLES).returncode


def check_release(folder: Path, arguments: list[str]) -> list[str]:
    """Run the tests of the release in a folder, print what has run, and return the problems."""
    problems = []
    if run_tests(folder, arguments) != 0:
        problems.append(
            "tests have failed, see above; fix: repair RedBroker. If only an old test uses an inner name that has"
            " changed, add it to EDITS in tests/system/earlier/releases.py"
        )
    evidence = Evidence.read(folder / "evidence")
    problems += check_package(evidence)
    if not arguments:
        problems += check_code(evidence, folder / "release")
    return problems


def main() -> int:
    """Check the release, and return the exit code."""
    print(f"The code of {LAST_RELEASE} with today's package", flush=True)
    with tempfile.TemporaryDirectory(prefix="earlier-") as name:
        problems = check_release(Path(name).resolve(), sys.argv[1:])
    sys.stdout.flush()
    for problem in problems:
        print(problem, file=sys.stderr)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
