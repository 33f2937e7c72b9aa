"""The Lua files of the engine and of all features."""

from pathlib import Path

import redbroker
from redbroker.engine import scripts
from redbroker.engine.scripts import Script, script

FOLDERS = tuple(sorted(Path(redbroker.__file__).parent.glob("**/lua")))
"""Found on the disk, and not through the wiring, so that a test notices a folder that the wiring lacks."""


def list_script_files() -> list[Path]:
    """Return the files of all scripts, without libraries, in the order of their names."""
    return sorted((path for folder in FOLDERS for path in folder.glob("*.lua")), key=lambda path: path.name)


def list_lua_files() -> list[Path]:
    """Return the files of all scripts and libraries."""
    return [path for folder in FOLDERS for path in sorted(folder.rglob("*.lua"))]


def all_scripts() -> list[Script]:
    """Return every script, as the object that the product calls."""
    return [
        script(path.stem) if path.parent == scripts.LUA else script(path.stem, path.parent)
        for path in list_script_files()
    ]
