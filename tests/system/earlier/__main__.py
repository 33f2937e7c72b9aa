"""`make test-earlier-releases` runs the examples and the manual's code of releases, unchanged, with today's package.

Each release is unpacked from the git history without its package, and its own tests run its code. Arguments are passed
to pytest. They can select fewer tests, so with arguments, code that has not run is no failure.
"""

import contextlib
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import venv
from pathlib import Path

from tests.system.earlier.evidence import Evidence, check_code, check_package
from tests.system.earlier.releases import ADVICE_EDITS, COMMITS_WITH_OLD_ADVICE, DESELECTED, EDITS, RELEASES, TESTS
from tests.system.faults.versions import find_commit, git

ADDITIONS = Path(__file__).with_name("additions")
COMMAND = """#!{python}
from importlib.metadata import distribution
raise SystemExit(distribution({name!r}).entry_points[{name!r}].load()())
"""


def unpack(commit: str, tree: Path) -> None:
    """Write the files of a commit, except its package, into `tree`, and adapt its tests."""
    archive = git("archive", find_commit(commit), "--", ".", ":(exclude)redbroker")
    archive.check_returncode()
    tree.mkdir(parents=True)
    subprocess.run(["tar", "-x", "-C", str(tree)], input=archive.stdout, check=True)
    if not (tree / "tests/manual").exists():  # up to 0.10.0
        (tree / "tests/clients").rename(tree / "tests/manual")
    edits = dict(EDITS)
    if commit in COMMITS_WITH_OLD_ADVICE:
        edits |= ADVICE_EDITS
    for path in tree.glob("tests/**/*.py"):
        if path.parent == tree / "tests/system/earlier":  # the release's own list of edits
            continue
        source = path.read_text()
        for old, new in edits.items():
            source = source.replace(old, new)
        path.write_text(source)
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
    """Return pytest's names for the tests that this release has."""
    selected = []
    for entry in TESTS:
        pattern, separator, function = entry.partition("::")
        paths = [path for path in sorted(tree.glob(pattern)) if function in path.read_text()]
        selected += [f"{path.relative_to(tree)}{separator}{function}" for path in paths]
    return selected


def start_tests(commit: str, folder: Path, arguments: list[str]) -> subprocess.Popen[bytes]:
    """Unpack a release into a folder, and start its tests and the added ones. They print into the file `output`."""
    tree = folder / "release"
    unpack(commit, tree)
    python = create_environment(folder / "venv", tree)
    # The last release has the most tests, so the run would wait for it.
    is_last = commit == list(RELEASES.values())[-1]
    process_options = ["-n", "2", "--dist", "loadfile"] if is_last else []
    command = [
        *(str(python), "-m", "pytest"),
        *("-c", "additions/pytest.ini", "--rootdir", ".", "--basetemp", str(tree.with_name("tmp"))),
        *process_options,
        *(f"--deselect={name}" for name in DESELECTED),
        *select_tests(tree),
        "additions/untested.py",
        *arguments,
    ]
    # Without it, each process would compile the release's tests and examples again.
    variables = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
    with (folder / "output").open("w") as output:
        return subprocess.Popen(command, cwd=tree, env=variables, stdout=output, stderr=output)


def check_release(folder: Path, tests: subprocess.Popen[bytes], *, is_whole: bool) -> list[str]:
    """Wait for the tests of a release, print their output and what has run, and return the problems."""
    problems = []
    if tests.wait() != 0:
        problems.append(
            "tests have failed, see above; fix: repair RedBroker. If only an old test uses an inner name that has"
            " changed, add it to EDITS in tests/system/earlier/releases.py"
        )
    print((folder / "output").read_text(errors="replace"), end="")
    evidence = Evidence.read(folder / "evidence")
    problems += check_package(evidence)
    if is_whole:
        problems += check_code(evidence, folder / "release")
    return problems


def main() -> int:
    """Check all releases, and return the exit code. They run side by side, because their tests mostly wait."""
    arguments = sys.argv[1:]
    problems = []
    with tempfile.TemporaryDirectory(prefix="earlier-") as name, contextlib.ExitStack() as running:
        folder = Path(name).resolve()
        runs = {}
        for commit in RELEASES.values():
            runs[commit] = running.enter_context(start_tests(commit, folder / commit, arguments))
        for version, commit in RELEASES.items():
            print(f"\nThe code of {version} ({commit}) with today's package", flush=True)
            release_problems = check_release(folder / commit, runs[commit], is_whole=not arguments)
            problems += [f"{version}: {problem}" for problem in release_problems]
    sys.stdout.flush()
    for problem in problems:
        print(problem, file=sys.stderr)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
