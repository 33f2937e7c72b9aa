"""A Redis server inside the process: fakeredis runs the commands, and Lua 5.1 the scripts, as in a real server.

All stand-ins for what these two lack are in this file. tests/engine/memory/test_server.py compares them with a real
server.

    TIME, the expiry of keys    follow the clock of the test
    INFO                        describes a master that has no replicas, and never restarts
    SPUBLISH                    calls `publish`
    HRANDFIELD                  returns the first fields, so that a test can be repeated
    MEMORY USAGE                counts only the fields and values of a hash
    redis, cjson, struct        the functions of these Lua libraries that the scripts use

The scripts do not go through the EVAL of fakeredis. It compiles a script at each call, its commands cannot have
stand-ins, and an environment variable can select another version of Lua.
"""

from __future__ import annotations

import contextlib
import re
import struct
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any

import orjson

from redbroker.base.errors import install_fix
from redbroker.engine.memory.unmocked import real_redis_py
from redbroker.engine.scripts import Script
from redbroker.engine.storage import Argument

try:
    from lupa import lua51

    with real_redis_py():
        import fakeredis
except ImportError as error:
    raise ImportError(f"app.test() needs further packages ({error}). Fix: {install_fix('test')}") from error

INFO = b"role:master\r\nconnected_slaves:0\r\nmaster_replid:%b\r\n" % (b"0" * 40)
INTEGERS = {b"h": "h", b"H": "H", b"i4": "i", b"I4": "I", b"i8": "q"}
"""The formats of Lua's `struct`, and those of Python's."""
READS = {b"HGET", b"HMGET", b"HGETALL", b"HEXISTS", b"HLEN", b"ZCARD", b"ZSCORE", b"ZRANGE", b"LLEN", b"GET"}
"""Frequent commands whose replies are flat, and depend only on the value of one key."""
REPLIES_MAX = 256
"""So many of their replies are kept for a key, and for so many keys."""

LIBRARIES = """
local call, pcall, decode, encode, null, unpack_integers = ...
redis = {call = call, pcall = pcall, error_reply = function(text) return {err = text} end}
cjson = {decode = decode, encode = encode, null = null}
struct = {unpack = unpack_integers}

local format = string.format -- on Windows, its %d has only 32 bits
function string.format(text, ...) return format(string.gsub(text, '(%%%d*)d', '%1.0f'), ...) end
"""
NULL = object()


class ClockedDatabase(type(fakeredis.FakeServer().dbs[0])):  # type: ignore[misc]
    """A database whose keys expire by `now_ms`. It ignores the system's time, which fakeredis sets at each command."""

    def __init__(self, lock: object, now_ms: Callable[[], int]) -> None:
        super().__init__(lock)
        self._now_ms = now_ms

    time = property(lambda self: self._now_ms() / 1000, lambda self, system_s: None)


class MemoryServer:
    """Runs commands and scripts at once. It has no thread and no socket, and shares nothing with other servers.

    Replies are those of RESP2. An error reply is raised as an exception with its text.
    """

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self.publish: Callable[[bytes, bytes], object] = lambda channel, message: None
        """Receives the channel and the text of each message."""
        self.appended = 0
        """How many entries all streams have received."""
        self.added: Callable[[bytes], object] = lambda key: None
        """Receives the key of each stream or sorted set that gets an entry, and each key that is restored."""
        server = fakeredis.FakeServer()
        self._replies: dict[bytes, tuple[object, dict[tuple[bytes, ...], Any]]] = {}
        self._database = server.dbs[0] = ClockedDatabase(server.lock, now_ms)
        with real_redis_py():
            client: Any = fakeredis.FakeRedis(server=server, protocol=2)
            self._connection = client.connection_pool.make_connection()
            self._connection.connect()
        self._lock = server.lock
        self._execute: Callable[..., Any] = self._send
        with contextlib.suppress(Exception):  # a later fakeredis may have other private methods
            if self._call_directly(b"SET", b"probe", b"") == b"OK" and self._call_directly(b"DEL", b"probe") == 1:
                self._execute = self._call_directly
        self._lua = lua51.LuaRuntime(encoding=None, unpack_returned_tuples=True)
        self._lua.execute(LIBRARIES, self._call, self._pcall, self._decode, _encode, NULL, _unpack)
        self._compiled: dict[bytes, Callable[..., Any]] = {}

    def command(self, *words: Argument) -> Any:
        """Run a command."""
        return self._command(*map(_as_bytes, words))

    def run(self, script: Script, keys: Sequence[bytes], args: Sequence[Argument]) -> Any:
        """Run a script."""
        lua = self._lua
        if script.sha not in self._compiled:
            self._compiled[script.sha] = lua.compile(_bytecode(script.source))
        return _reply(self._compiled[script.sha](lua.table(*keys), lua.table(*map(_as_bytes, args))))

    def _command(self, *words: bytes) -> Any:
        if words[0] in READS:
            return self._read(words)
        for each in words:
            self._replies.pop(each, None)
        match words:
            case [b"TIME"]:
                seconds, ms = divmod(self._now_ms(), 1000)
                return [b"%d" % seconds, b"%d" % (ms * 1000)]
            case [b"INFO", *_]:
                return INFO
            case [b"SPUBLISH", channel, message]:
                self.publish(channel, message)
                return 0
            case [b"MEMORY", b"USAGE", key, *_]:
                return sum(map(len, self.command("HGETALL", key))) if self.command("TYPE", key) == b"hash" else None
            case [b"HRANDFIELD", key, count, b"WITHVALUES"]:
                return self.command("HGETALL", key)[: 2 * int(count)]
            case [b"XADD" | b"ZADD" | b"RESTORE" as name, key, *_]:
                self.appended += name == b"XADD"
                self.added(key)
        return self._execute(*words)

    def _read(self, words: tuple[bytes, ...]) -> Any:
        """Most reads repeat an earlier one. Its reply holds until another command names the key, or the key is gone."""
        item = self._database.get(words[1])
        known = self._replies.get(words[1])
        if known is None or known[0] is not item or len(known[1]) >= REPLIES_MAX:
            if len(self._replies) >= REPLIES_MAX:
                self._replies.clear()
            known = self._replies[words[1]] = item, {}
        if (reply := known[1].get(words, NULL)) is NULL:
            reply = known[1][words] = self._execute(*words)
        return reply[:] if type(reply) is list else reply

    def _send(self, *words: bytes) -> Any:
        """Run a command through the public interface of fakeredis."""
        self._connection.send_command(*words)
        return self._connection.read_response()

    def _call_directly(self, name: bytes, *args: bytes) -> Any:
        """The same in a third of the time, through private methods."""
        socket = self._connection._sock
        with self._lock:
            reply = socket._run_command(*socket._name_to_func(name.decode().lower()), args, False)
        reply = socket._decode_result(reply)
        if isinstance(reply, Exception):
            raise reply
        return reply

    # --- for Lua -------------------------------------------------------------------------------------------------

    def _call(self, *words: Any) -> Any:
        return self._to_lua(self._command(*[each if type(each) is bytes else b"%.17g" % each for each in words]))

    def _pcall(self, *words: bytes | float) -> Any:
        try:
            return self._call(*words)
        except Exception as error:
            return self._lua.table_from({b"err": str(error).encode()})

    def _decode(self, text: bytes) -> Any:
        return self._to_lua(orjson.loads(text), NULL)

    def _to_lua(self, value: Any, null: object = False) -> Any:
        if isinstance(value, list):
            return self._lua.table(*[each if type(each) is bytes else self._to_lua(each, null) for each in value])
        if isinstance(value, dict):
            return self._lua.table_from({name.encode(): self._to_lua(each, null) for name, each in value.items()})
        if isinstance(value, str):
            return value.encode()
        return null if value is None else value


@cache
def _bytecode(source: bytes) -> Any:
    """A script as a function of its keys and arguments. It is compiled once for all tests."""
    lua = lua51.LuaRuntime(encoding=None)
    return lua.eval("string.dump")(lua.compile(b"local KEYS, ARGV = ... " + source))


def _as_bytes(word: Argument) -> bytes:
    if isinstance(word, str):
        return word.encode()
    return b"%d" % word if isinstance(word, int) else bytes(word)


def _reply(value: Any) -> Any:
    """The reply for what a script has returned. A list ends before its first nil, and a number loses its fraction."""
    if type(value) is bytes or type(value) is int:
        return value
    if value is None or value is False:
        return None
    if lua51.lua_type(value) != "table":
        return int(value)
    if (error := value[b"err"]) is not None:
        raise RuntimeError(error.decode(errors="replace"))
    items: list[Any] = []
    while (item := value[len(items) + 1]) is not None:
        items.append(_reply(item))
    return items


def _encode(value: Any) -> bytes:
    def plain(value: Any) -> Any:
        if lua51.lua_type(value) == "table":
            return list(value.values()) if len(value) else {name.decode(): each for name, each in value.items()}
        return None if value is NULL else value.decode()

    return orjson.dumps(value, default=plain)


def _unpack(layout: bytes, data: bytes, position: int = 1) -> tuple[int, ...]:
    """The big-endian integers from a position on, and the position after them."""
    fields = struct.Struct(">" + "".join(INTEGERS[each] for each in re.findall(rb"\D\d*", layout.removeprefix(b">"))))
    return *fields.unpack_from(data, position - 1), position + fields.size
