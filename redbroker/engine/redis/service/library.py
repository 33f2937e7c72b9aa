"""The scripts that read INFO, as the functions of one library. A token replaces the replication id and the run id.

The token is a variable of the library. Redis replicates and saves the code, but never the variable. So it changes with
a promotion, a restart, or a full synchronization. Each version of the library has its own token, and `rid` stores up to
three: otherwise the versions would begin new leader epochs in turn during an update.

A master that follows another one for a moment keeps its token. So the last argument of a call is the highest leader
epoch that its process has seen. If the stored one is lower, a new one begins.
"""

from __future__ import annotations

import hashlib
import re
from functools import cache
from typing import NamedTuple

from redbroker.engine.scripts import LUA, all_scripts

TOKEN = b"""
local token
local function own_token(KEYS) -- with a key, because two shards can be called in the same microsecond
  token = token or VERSION .. string.sub(redis.sha1hex(table.concat(redis.call('TIME'), '.') .. KEYS[1]), 1, 32)
  return token
end
redis.register_function{function_name = NAME .. 'token', flags = {'no-writes'}, callback = own_token}
"""
AFTER = {
    "in_sync_replicas": b"in_sync_replicas = function() return math.huge end",  # WAIT alone decides
    "leader_epoch": b"""
local compare = leader_epoch
leader_epoch = function(state, epochs, rid, stored, epoch, ...)
  stored = stored or ''
  if seen <= epoch and string.find(stored, rid, 1, true) then return compare(state, epochs, rid, rid, epoch, ...) end
  if not string.find(stored, VERSION, 1, true) then rid = rid .. ' ' .. string.sub(stored, 1, 81) end
  return compare(state, epochs, rid, false, math.max(epoch, seen), ...)
end""",
}
"""What follows these files of lua/lib/ in a function."""
INFO = re.compile(rb"redis\.call\('INFO', '\w+'\)")
OWN_INFO = b"('master_replid:' .. own_token(KEYS) .. ' run_id:' .. token)"
NEED_MEMORY = {"append", "compact_copy", "compact_index", "compact_write"}
"""A full Redis rejects these. The others begin with a removal (lib/allow_when_full.lua), and so does `append_full`."""


class Library(NamedTuple):
    """Its name, with which the names of its functions begin, its source, and the scripts that it contains."""

    name: bytes
    source: bytes
    scripts: frozenset[str]


@cache
def library() -> Library:
    """The library of this version. Changed comments do not change it."""
    parts = [TOKEN]
    scripts = [each for each in all_scripts() if INFO.search(each.source)]
    for each in scripts:
        body = each.source
        for file, more in AFTER.items():
            text = (LUA / "lib" / f"{file}.lua").read_text("utf-8").encode()
            body = body.replace(text, text + more)
        body = re.sub(rb"(?m)^ *--.*\n", b"", INFO.sub(OWN_INFO, body))
        parts.append(b"local function run(KEYS, ARGV)\nlocal seen = tonumber(table.remove(ARGV))\n%b\nend" % body)
        for name in [each.name, *["append_full"] * (each.name == "append")]:
            words = name.encode(), b"" if name in NEED_MEMORY else b"'allow-oom'"
            parts.append(b"redis.register_function{function_name = NAME .. '%b', flags = {%b}, callback = run}" % words)
    code = b"\n".join(parts)
    version = hashlib.sha1(code).hexdigest()[:8].encode()
    head = b"#!lua name=redbroker_%b\nlocal NAME, VERSION = 'redbroker_%b_', '%b'" % (version, version, version)
    return Library(b"redbroker_%b_" % version, head + code, frozenset(each.name for each in scripts))
