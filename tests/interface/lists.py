"""All lists, and the files that contain them."""

from collections.abc import Callable, Iterable
from itertools import pairwise
from pathlib import Path

from tests.interface.breaks import breaks
from tests.interface.commands import commands
from tests.interface.deployment import deployment
from tests.interface.manual import is_shown
from tests.interface.outputs import outputs
from tests.interface.sdk import sdk
from tests.interface.settings import client_settings, kafka, settings
from tests.interface.storage import storage

LISTS: dict[str, Callable[[], Iterable[str]]] = {
    "client_settings": client_settings,
    "commands": commands,
    "deployment": deployment,
    "kafka": kafka,
    "outputs": outputs,
    "sdk": sdk,
    "settings": settings,
    "storage": storage,
}


def path_of(name: str) -> Path:
    """The file of a list."""
    return Path(__file__).with_name(f"{name}.txt")


def broken(name: str, found: Iterable[str]) -> list[str]:
    """What the product no longer has of a list, or has changed."""
    path = path_of(name)
    if not path.exists():
        return []
    return list(breaks(path.read_text().splitlines(), found))


def write(name: str, found: Iterable[str]) -> None:
    """Write the lines that the manual shows. JSON arrays have no line of their own if their elements have one."""
    lines = sorted({line for line in found if is_shown(name, line)})
    kept = [line for line, after in pairwise([*lines, ""]) if not (line.endswith("[]") and after.startswith(line))]
    path_of(name).write_text("\n".join(kept) + "\n")
