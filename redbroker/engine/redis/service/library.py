"""The scripts that read INFO, as the functions of one library. A token replaces the replication id and the run id.

The token is a variable of the library. Redis replicates and saves the code, but never the variable. So it changes with
a promotion, a restart, or a full synchronization. Each version of the library has its own token, and `rid` stores up to
three: otherwise the versions would begin new leader epochs in turn during an update.

A master that follows another one for a moment keeps its token. So the last argument of a call is the highest leader
epoch that its process has seen. If the stored one is lower, a new one begins.
"""

import hashlib
import re
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import NamedTuple

from redbroker.engine.scripts import Script, find_script_files, read_contract, script

TOKEN = b"""
local token
local function own_token(KEYS) -- with a key, because two shards can be called in the same microsecond
  token = token or VERSION .. string.sub(redis.sha1hex(table.concat(redis.call('TIME'), '.') .. KEYS[1]), 1, 32)
  return token
end
redis.register_function{function_name = NAME .. 'token', flags = {'no-writes'}, callback = own_token}
"""
FIRST_STATEMENTS = {
    b"in_sync_replicas": b"do return math.huge end",  # WAIT alone decides
    b"leader_epoch": b"""
stored_rid = stored_rid or ''
if seen <= epoch and string.find(stored_rid, rid, 1, true) then
  stored_rid = rid
else
  if not string.find(stored_rid, VERSION, 1, true) then rid = rid .. ' ' .. string.sub(stored_rid, 1, 81) end
  stored_rid = false
  epoch = math.max(epoch, seen)
end""",
}
"""In the library, these functions of lua/lib/ begin with this code. It uses the names of their parameters."""
INFO_CALL = re.compile(rb"redis\.call\('INFO', '\w+'\)")
INFO_FROM_TOKEN = b"('master_replid:' .. own_token(KEYS) .. ' run_id:' .. own_token(KEYS))"
NEED_MEMORY = {"append", "compact_copy", "compact_index", "compact_write"}
"""A full Redis rejects these. The others begin with a removal (lib/allow_when_full.lua), and so does `append_full`."""


class Library(NamedTuple):
    """A library of Redis functions. Their names begin with `name`, and they replace scripts."""

    name: bytes
    source: bytes
    contracts: Mapping[str, dict[str, list[str]]]
    """The parsed header of each script that it replaces, by the name of the script."""


@cache
def build_library(folders: tuple[Path, ...]) -> Library:
    """Build the library of this version, with a function for each script in these folders that reads INFO.

    Its name contains a hash of its code. Changed comments do not change it.
    """
    paths = find_script_files(INFO_CALL, folders)
    parts = [TOKEN]
    for path in paths:
        parts.append(_convert_to_function(script(path.stem, path.parent)))
        parts.append(_format_registration(path.stem))
        if path.stem == "append":
            # The same function under a second name, which Redis also runs when its memory is full.
            parts.append(_format_registration("append_full"))
    code = b"\n".join(parts)
    version = hashlib.sha1(code).hexdigest()[:8].encode()
    head = b"#!lua name=redbroker_%b\nlocal NAME, VERSION = 'redbroker_%b_', '%b'" % (version, version, version)
    contracts = {path.stem: read_contract(path) for path in paths}
    return Library(b"redbroker_%b_" % version, head + code, contracts)


def _convert_to_function(lua_script: Script) -> bytes:
    """Return the source of a script as the Lua function `run`, for a service that forbids INFO in scripts.

    Its calls of INFO are replaced by the library's token: a Lua variable that gets a new value after a failover or a
    restart, as the replication id does. The function takes one more argument, `seen`: the highest leader epoch that the
    caller has seen.
    """
    body = lua_script.source
    for name, statements in FIRST_STATEMENTS.items():
        body = re.sub(rb"local function %b\(.*?\)" % name, rb"\g<0> " + statements, body)
    body = INFO_CALL.sub(INFO_FROM_TOKEN, body)
    return b"local function run(KEYS, ARGV)\nlocal seen = tonumber(table.remove(ARGV))\n%b\nend" % body


def _format_registration(name: str) -> bytes:
    """Return the line of Lua that registers the preceding function `run` under this name."""
    flags = b"" if name in NEED_MEMORY else b"'allow-oom'"
    template = b"redis.register_function{function_name = NAME .. '%b', flags = {%b}, callback = run}"
    return template % (name.encode(), flags)
