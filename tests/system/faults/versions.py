"""A version of RedBroker from the git history, 0.12.0 or later, in `build/versions`.

It runs with today's Python and libraries, because today's tests are its clients.
"""

import subprocess
import sys
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

ROOT = Path(__file__).parents[3]
VERSIONS = ROOT / "build" / "versions"


@dataclass(frozen=True)
class Version:
    """The files of one version. A process has its package if it starts in `root` or in `clients`."""

    name: str
    root: Path

    @cached_property
    def clients(self) -> Path:
        """Where clients start: with today's tests, but the `redbroker` of this version."""
        if self == TODAY:
            return ROOT
        folder = self.root.with_name(f"{self.root.name}-clients")
        folder.mkdir(exist_ok=True)
        for target in (ROOT / "tests", ROOT / "examples", self.root / "redbroker"):
            link = folder / target.name
            if not link.exists():
                link.unlink(missing_ok=True)
                link.symlink_to(target)
        return folder


TODAY = Version("today", ROOT)


def find_commit(commit: str) -> str:
    """Return the short hash of a commit. If the clone lacks it, this program ends with what to do."""
    found = git("rev-parse", "--verify", "--quiet", f"{commit}^{{commit}}")
    if found.returncode:
        sys.exit(
            f"{ROOT} has no commit {commit}. Fix: correct its name. If it is right, the clone lacks older commits: git"
            " fetch --unshallow"
        )
    return found.stdout.decode().strip()[:8]


def released(commit: str) -> Version:
    """Unpack a commit, and compile its C code. If something is missing, this program ends with what to do."""
    name = find_commit(commit)
    root = VERSIONS / name
    compiled = root / f".compiled-{sys.implementation.cache_tag}"
    if not compiled.exists():
        root.mkdir(parents=True, exist_ok=True)
        subprocess.run(["tar", "-x", "-C", str(root)], input=git("archive", name).stdout, check=True)
        print(f"compiling {name} in {root}", file=sys.stderr)
        # The build leaves the compiled modules in the source tree. Its wheel is not used.
        build = [str(ROOT / ".ci" / "uv"), "build", "--quiet", "--wheel", "--python", sys.executable]
        if subprocess.run(build, cwd=root).returncode:
            sys.exit(
                f"{name} could not be built, see above. This needs a package index, once. Fix: connect to the network,"
                " and try again"
            )
        compiled.touch()
    return Version(name, root)


def git(*words: str) -> subprocess.CompletedProcess[bytes]:
    """Run git in the repository."""
    return subprocess.run(["git", "-C", str(ROOT), *words], capture_output=True)
