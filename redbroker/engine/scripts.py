"""Lua scripts: each file in lua/ is one atomic operation, called by the hash of its text.

The header of a file is its contract. It defines the order of keys, arguments and results:

    -- KEYS     log state                 each becomes a local variable
    -- OPTIONAL transactions              more keys, which not every call passes; then they are nil
    -- ARGV     topic_id count:int        the same; `int` converts to a number
    -- REST     partition entry           repeats after ARGV; `REST` is the position of the first one
    -- RETURNS  log_end result...         one name: a single value; several: a list
    -- ERRORS   UNKNOWN_TOPIC_ID          names of Kafka errors, returned by `reject`
    -- USES     reject                    files in lua/lib/

If a script returns an error, it has changed nothing, with two exceptions: it may have stored a new leader epoch
(lib/leader_epoch.lua), or renewed a member's session (member_heartbeat.lua).

Workers of different versions can run side by side, because each calls its own scripts. Redis does not replicate
scripts, so a call with EVALSHA is repeated with EVAL if the script is missing.
"""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

HEADER = re.compile(r"^-- (KEYS|OPTIONAL|ARGV|REST|RETURNS|ERRORS|USES) +(.*)$", re.M)
LUA = Path(__file__).with_name("lua")


@dataclass(frozen=True, slots=True)
class Script:
    """A Lua script: its name, its source, and its SHA-1. A function has no source, and its name in Redis as `sha`."""

    name: str
    source: bytes
    sha: bytes


@cache
def _text(path: Path) -> str:
    return path.read_text("utf-8")


@cache
def contract(path: Path) -> dict[str, list[str]]:
    """The words in the header of a Lua file, by label."""
    words: dict[str, list[str]] = {}
    for label, line in HEADER.findall(_text(path)):
        words.setdefault(label, []).extend(line.split())
    return words


@cache
def libraries(path: Path) -> tuple[Path, ...]:
    """The files in lua/lib/ that a Lua file needs. Each comes after the files that it uses itself."""
    found: dict[Path, None] = {}
    for name in contract(path).get("USES", []):
        library = LUA / "lib" / f"{name}.lua"
        found |= dict.fromkeys([*libraries(library), library])
    return tuple(found)


@cache
def script(name: str) -> Script:
    """The script in `lua/<name>.lua`."""
    path = LUA / f"{name}.lua"
    words = contract(path)
    keys = (*words.get("KEYS", ()), *words.get("OPTIONAL", ()))
    typed = [argument.partition(":")[::2] for argument in words.get("ARGV", [])]
    lines = list(map(_text, libraries(path)))
    lines += [f"local {key} = KEYS[{i}]" for i, key in enumerate(keys, 1)]
    lines += [
        f"local {argument} = tonumber(ARGV[{i}])" if kind == "int" else f"local {argument} = ARGV[{i}]"
        for i, (argument, kind) in enumerate(typed, 1)
    ]
    if "REST" in words:
        lines.append(f"local REST = {len(typed) + 1}")
    source = "\n".join([*lines, _text(path)]).encode()
    return Script(name, source, hashlib.sha1(source).hexdigest().encode())


def for_database(script: Script, database: int) -> Script:
    """The same script for another database of the server. It names the database in notifications (lib/announce.lua)."""
    source = script.source.replace(b"local ZEROS = '0'", b"local ZEROS = '%b'" % (b"0" * (database + 1)))
    return replace(script, source=source, sha=hashlib.sha1(source).hexdigest().encode())


def all_scripts() -> list[Script]:
    """Every script, so that Redis can load them before their first use."""
    return [script(path.stem) for path in sorted(LUA.glob("*.lua"))]
