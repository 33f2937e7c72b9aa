"""Lua scripts: each file in lua/ is one atomic operation, called by the hash of its text.

A feature passes a folder lua/ of its own, whose files can also use the libraries of the engine. All names are unique.

The header of a file is its contract. It defines the order of keys, arguments and results:

    -- KEYS     log state                 each becomes a local variable
    -- OPTIONAL transactions              more keys, which not every call passes; then they are nil
    -- ARGV     topic_id count:int        the same; `int` converts to a number
    -- REST     partition entry           repeats after ARGV; `REST` is the position of the first one
    -- RETURNS  log_end result...         one name: a single value; several: a list
    -- ERRORS   UNKNOWN_TOPIC_ID          names of Kafka errors, returned by `reject`
    -- USES     reject                    files in lua/lib/; a call pays only for what it uses (lua_linker.py)

If a script returns an error, it has changed nothing, with two exceptions: it may have stored a new leader epoch
(lib/leader_epoch.lua), or renewed a member's session (member_heartbeat.lua).

Numbers: to convert one costs a good part of a command. So frequent scripts keep a value as a string unless they compute
with it. They parse with `+ 0`, because `tonumber` parses twice. They pass strings to commands, from `%d` if necessary,
because Redis 7.0 formats each number as a float, which is as slow as `%.0f`.

Workers of different versions can run side by side, because each calls its own scripts. Redis does not replicate
scripts, so a call with EVALSHA is repeated with EVAL if the script is missing.
"""

import hashlib
import re
from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

from redbroker.engine.lua_linker import link

HEADER = re.compile(r"^-- (KEYS|OPTIONAL|ARGV|REST|RETURNS|ERRORS|USES) +(.*)$", re.M)
LUA = Path(__file__).with_name("lua")


@dataclass(frozen=True, slots=True)
class Script:
    """A Lua script: its name, its source, and the SHA-1 by which EVALSHA calls it.

    It can also stand for a Redis function, which FCALL calls. Then `source` is empty, and `sha` is the function's name.
    """

    name: str
    source: bytes
    sha: bytes
    is_joined: bool = False
    """Whether it runs several calls of the script with its name: see `joined_script`."""


def list_script_files(folders: Iterable[Path]) -> list[Path]:
    """Return the files of all scripts in these folders, without libraries, in the order of their names."""
    paths = [path for folder in folders for path in folder.glob("*.lua")]
    return sorted(paths, key=lambda path: path.name)


@cache
def _read_file(path: Path) -> str:
    return path.read_text("utf-8")


@cache
def read_contract(path: Path) -> dict[str, list[str]]:
    """Return the words in the header of a Lua file by their label, such as `{"KEYS": ["log", "state"]}`."""
    words: dict[str, list[str]] = {}
    for label, line in HEADER.findall(_read_file(path)):
        words.setdefault(label, []).extend(line.split())
    return words


@cache
def list_libraries(path: Path) -> tuple[Path, ...]:
    """Return the files in lua/lib/ that a Lua file needs. Each comes after the files that it uses itself."""
    own_libraries = path.parent if path.parent.name == "lib" else path.parent / "lib"
    ordered: dict[Path, None] = {}  # a set that keeps its order
    for name in read_contract(path).get("USES", []):
        library = own_libraries / f"{name}.lua"
        if not library.exists():
            library = LUA / "lib" / f"{name}.lua"
        ordered |= dict.fromkeys([*list_libraries(library), library])
    return tuple(ordered)


@cache
def script(name: str, folder: Path = LUA) -> Script:
    """Return the script in `<folder>/<name>.lua`, with its libraries and the variables of its header."""
    path = folder / f"{name}.lua"
    library_sources = [_read_file(library) for library in list_libraries(path)]
    body = [*_declare_variables(read_contract(path)), _read_file(path)]
    source = link(library_sources, "\n".join(body)).encode()
    return Script(name, source, hashlib.sha1(source).hexdigest().encode())


@cache
def joined_script(name: str, folder: Path) -> Script:
    """Return a script that runs `<folder>/<name>.lua` once for each of several calls. See joined_calls.py."""
    path = folder / f"{name}.lua"
    libraries = LUA / "lib" / "joined_calls.lua", *list_libraries(path)
    library_sources = [_read_file(library) for library in libraries]
    body = [*_declare_variables(read_contract(path)), _read_file(path)]
    source = link(library_sources, "\n".join(["return run_joined_calls(function()", *body, "end)"])).encode()
    return Script(name, source, hashlib.sha1(source).hexdigest().encode(), is_joined=True)


def _declare_variables(header: dict[str, list[str]]) -> list[str]:
    """Return lines of Lua that declare a local variable for each key and argument that a script's header names.

    If the header has the label REST, the variable `REST` is the position in ARGV of the first further argument.
    """
    keys = (*header.get("KEYS", ()), *header.get("OPTIONAL", ()))
    lines = ["local KEYS, ARGV = KEYS, ARGV"]  # a global variable is looked up at each use
    lines += [f"local {key} = KEYS[{position}]" for position, key in enumerate(keys, start=1)]
    arguments = header.get("ARGV", [])
    for position, argument in enumerate(arguments, start=1):
        name, _, type_name = argument.partition(":")
        if type_name == "int":
            lines.append(f"local {name} = tonumber(ARGV[{position}])")
        else:
            lines.append(f"local {name} = ARGV[{position}]")
    if "REST" in header:
        lines.append(f"local REST = {len(arguments) + 1}")
    return lines


def for_database(script: Script, database: int) -> Script:
    """Return a copy of a script whose notifications show that they come from this Redis database.

    All databases of a server share its pub/sub channels. So a script puts zeros before each counter that it publishes:
    one more than the number of its database (lib/announce.lua). This replaces the zeros in the script's source.
    """
    zeros = b"0" * (database + 1)
    source = script.source.replace(b"local ZEROS = '0'", b"local ZEROS = '%b'" % zeros)
    return replace(script, source=source, sha=hashlib.sha1(source).hexdigest().encode())


def find_script_files(pattern: re.Pattern[bytes], folders: Iterable[Path]) -> list[Path]:
    """Return the files of the scripts that have a pattern in their own text, or in that of one of their libraries."""
    matching = []
    for path in list_script_files(folders):
        texts = [_read_file(part) for part in (path, *list_libraries(path))]
        if any(pattern.search(text.encode()) for text in texts):
            matching.append(path)
    return matching
