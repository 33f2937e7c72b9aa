"""An earlier version of RedBroker from the git history, with an environment of its own in `build/versions`."""

import subprocess
import sys
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

ROOT = Path(__file__).parents[3]
VERSIONS = ROOT / "build" / "versions"
MOVED_FOLDERS = {"remote": "client/remote", "remote/queues": "features/jobs/remote", "streams": "features/streams"}


@dataclass(frozen=True)
class Version:
    """The files and the Python of one version."""

    name: str
    root: Path
    python: str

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

    def has(self, folder: str) -> bool:
        """Whether it has this part of the package: in the folder of its first release, or in the present one."""
        present_folder = MOVED_FOLDERS.get(folder, folder)
        return any((self.root / "redbroker" / name).is_dir() for name in (folder, present_folder))


TODAY = Version("today", ROOT, sys.executable)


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
    """A commit, installed as `make test` installs it. If something is missing, this program ends with what to do."""
    name = find_commit(commit)
    root = VERSIONS / name
    installed = root / ".venv" / ".test"
    if not installed.exists():
        root.mkdir(parents=True, exist_ok=True)
        subprocess.run(["tar", "-x", "-C", str(root)], input=git("archive", name).stdout, check=True)
        print(f"installing {name} into {root}", file=sys.stderr)
        if subprocess.run(["sh", ".ci/venv", "test"], cwd=root).returncode:
            sys.exit(
                f"The packages of {name} could not be installed, see above. This needs a package index, once. Fix:"
                " connect to the network, and try again"
            )
        installed.touch()
    return Version(name, root, str(root / ".venv" / "bin" / "python"))


def git(*words: str) -> subprocess.CompletedProcess[bytes]:
    """Run git in the repository."""
    return subprocess.run(["git", "-C", str(ROOT), *words], capture_output=True)
