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

import contextlib
import re
import struct
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any, NamedTuple

import orjson

from redbroker.base.errors import format_install_advice
from redbroker.engine.scripts import Script
from redbroker.engine.storage import Argument

try:
    from lupa import lua51

    from redbroker.engine.redis.unmocked import real_redis_py

    with real_redis_py():
        import fakeredis
except ImportError as error:
    raise ImportError(f"app.test() needs further packages ({error}). Fix: {format_install_advice('test')}") from error

INFO = b"role:master\r\nconnected_slaves:0\r\nmaster_replid:%b\r\n" % (b"0" * 40)
INTEGER_FORMATS = {b"h": "h", b"H": "H", b"i4": "i", b"I4": "I", b"i8": "q"}
"""The formats of Lua's `struct`, and those of Python's."""
CACHED_COMMANDS = {b"HGET", b"HMGET", b"HGETALL", b"HEXISTS", b"HLEN", b"ZCARD", b"ZSCORE", b"ZRANGE", b"LLEN", b"GET"}
"""Frequent commands whose replies are flat, and depend only on the value of one key."""
CACHED_REPLIES_MAX = 256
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
"""Stands for `cjson.null`, and for a reply that is not cached."""


class CachedReplies(NamedTuple):
    """The cached replies to the commands that have read one key."""

    item: object
    """The object in which fakeredis stored the key. If it has another object now, or none, the replies are outdated."""
    by_command: dict[tuple[bytes, ...], Any]


class ClockedDatabase(type(fakeredis.FakeServer().dbs[0])):  # type: ignore[misc]
    """A database whose keys expire by `now_ms`. It ignores the system's time, which fakeredis sets at each command."""

    def __init__(self, lock: object, now_ms: Callable[[], int]) -> None:
        super().__init__(lock)
        self._now_ms = now_ms

    # The getter returns the time of the test in seconds. The setter discards what fakeredis assigns.
    time = property(lambda self: self._now_ms() / 1000, lambda self, system_s: None)


class MemoryServer:
    """Runs commands and scripts at once. It has no thread and no socket, and shares nothing with other servers.

    Replies are those of RESP2. An error reply is raised as an exception with its text.
    """

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self.publish: Callable[[bytes, bytes], object] = lambda channel, message: None
        """Receives the channel and the payload of each message."""
        self.appended_count = 0
        """How many entries all streams have received."""
        self.on_entry_added: Callable[[bytes], object] = lambda key: None
        """Receives the key of each stream or sorted set that gets an entry, and each key that is restored."""
        server = fakeredis.FakeServer()
        self._cached_replies: dict[bytes, CachedReplies] = {}
        self._database = ClockedDatabase(server.lock, now_ms)
        server.dbs[0] = self._database
        with real_redis_py():
            client: Any = fakeredis.FakeRedis(server=server, protocol=2)
            self._connection = client.connection_pool.make_connection()
            self._connection.connect()
        self._lock = server.lock
        self._execute: Callable[..., Any] = self._send
        # Use the faster private methods of fakeredis if a trial shows that they work.
        with contextlib.suppress(Exception):  # a later fakeredis may have other private methods
            if self._call_directly(b"SET", b"probe", b"") == b"OK" and self._call_directly(b"DEL", b"probe") == 1:
                self._execute = self._call_directly
        self._lua = lua51.LuaRuntime(encoding=None, unpack_returned_tuples=True)
        self._lua.execute(LIBRARIES, self._call, self._pcall, self._decode_json, _encode_json, NULL, _unpack_integers)
        self._compiled: dict[bytes, Callable[..., Any]] = {}

    def command(self, *words: Argument) -> Any:
        """Run a command."""
        return self._run_command_words(*map(_to_bytes, words))

    def run(self, script: Script, keys: Sequence[bytes], args: Sequence[Argument]) -> Any:
        """Run a script."""
        lua = self._lua
        if script.sha not in self._compiled:
            self._compiled[script.sha] = lua.compile(_compile_to_bytecode(script.source))
        function = self._compiled[script.sha]
        result = function(lua.table(*keys), lua.table(*map(_to_bytes, args)))
        return _to_reply(result)

    def _run_command_words(self, *words: bytes) -> Any:
        """Run a command whose words are bytes, and return its reply.

        Frequent reads come from a cache. A few commands are implemented here, because fakeredis lacks them or a test
        needs another behaviour. All others go to fakeredis.
        """
        if words[0] in CACHED_COMMANDS:
            return self._read_cached(words)
        for word in words:  # any word can be a key that the command changes
            self._cached_replies.pop(word, None)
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
                if self.command("TYPE", key) != b"hash":
                    return None
                return sum(map(len, self.command("HGETALL", key)))
            case [b"HRANDFIELD", key, count, b"WITHVALUES"]:
                # Return the first fields, each followed by its value, so that a test can be repeated.
                return self.command("HGETALL", key)[: 2 * int(count)]
            case [b"XADD" | b"ZADD" | b"RESTORE" as name, key, *_]:
                if name == b"XADD":
                    self.appended_count += 1
                self.on_entry_added(key)  # the command itself runs below
        return self._execute(*words)

    def _read_cached(self, words: tuple[bytes, ...]) -> Any:
        """Return the reply to a command that reads one key, from the cache if the same command has run before.

        Most reads repeat an earlier one. A cached reply stays valid until a command that is not cached names the key,
        or the key expires.
        """
        key = words[1]
        item = self._database.get(key)
        cached = self._cached_replies.get(key)
        if cached is None or cached.item is not item or len(cached.by_command) >= CACHED_REPLIES_MAX:
            if len(self._cached_replies) >= CACHED_REPLIES_MAX:
                self._cached_replies.clear()
            cached = CachedReplies(item, by_command={})
            self._cached_replies[key] = cached
        reply = cached.by_command.get(words, NULL)  # NULL means not cached, because None is a valid reply
        if reply is NULL:
            reply = self._execute(*words)
            cached.by_command[words] = reply
        return reply[:] if type(reply) is list else reply  # the caller may change its list

    def _send(self, *words: bytes) -> Any:
        """Run a command through the public interface of fakeredis."""
        self._connection.send_command(*words)
        return self._connection.read_response()

    def _call_directly(self, name: bytes, *args: bytes) -> Any:
        """Run a command through private methods of fakeredis. That takes a third of the time of `_send`."""
        socket = self._connection._sock
        with self._lock:
            reply = socket._run_command(*socket._name_to_func(name.decode().lower()), args, False)
        reply = socket._decode_result(reply)
        if isinstance(reply, Exception):
            raise reply
        return reply

    # --- for Lua -------------------------------------------------------------------------------------------------

    def _call(self, *words: Any) -> Any:
        """Run a command for a script, as `redis.call` does. Its numbers become strings."""
        encoded_words = [word if type(word) is bytes else b"%.17g" % word for word in words]
        return self._to_lua(self._run_command_words(*encoded_words))

    def _pcall(self, *words: bytes | float) -> Any:
        """Run a command for a script, as `redis.pcall` does: an error is returned, as a table with `err`."""
        try:
            return self._call(*words)
        except Exception as error:
            return self._lua.table_from({b"err": str(error).encode()})

    def _decode_json(self, json: bytes) -> Any:
        """Decode JSON to a Lua value, as `cjson.decode` does."""
        return self._to_lua(orjson.loads(json), null=NULL)

    def _to_lua(self, value: Any, null: object = False) -> Any:
        """Convert a Redis reply, or decoded JSON, to a Lua value.

        `null` is the value that replaces None. Its default is False, because Redis passes a nil reply to Lua as
        `false`.
        """
        if isinstance(value, list):
            items = [item if type(item) is bytes else self._to_lua(item, null) for item in value]
            return self._lua.table(*items)
        if isinstance(value, dict):
            fields = {name.encode(): self._to_lua(item, null) for name, item in value.items()}
            return self._lua.table_from(fields)
        if isinstance(value, str):
            return value.encode()
        return null if value is None else value


@cache
def _compile_to_bytecode(source: bytes) -> Any:
    """Return the bytecode of a script, as a function of its keys and arguments. It is compiled once for all tests."""
    lua = lua51.LuaRuntime(encoding=None)
    return lua.eval("string.dump")(lua.compile(b"local KEYS, ARGV = ... " + source))


def _to_bytes(word: Argument) -> bytes:
    if isinstance(word, str):
        return word.encode()
    return b"%d" % word if isinstance(word, int) else bytes(word)


def _to_reply(value: Any) -> Any:
    """Convert what a script has returned to a reply, as Redis does. Raises RuntimeError for a table with `err`.

    A list ends before its first nil, and a number loses its fraction.
    """
    if type(value) is bytes or type(value) is int:
        return value
    if value is None or value is False:
        return None
    if lua51.lua_type(value) != "table":
        return int(value)
    error = value[b"err"]
    if error is not None:
        raise RuntimeError(error.decode(errors="replace"))
    items: list[Any] = []
    while (item := value[len(items) + 1]) is not None:  # Lua's indexes begin with 1
        items.append(_to_reply(item))
    return items


def _encode_json(value: Any) -> bytes:
    """Encode a Lua value as `cjson.encode` does."""

    def to_python(value: Any) -> Any:
        if value is NULL:
            return None
        if lua51.lua_type(value) != "table":
            return value.decode()
        if len(value):  # only a table that is an array has a length
            return list(value.values())
        return {name.decode(): item for name, item in value.items()}

    return orjson.dumps(value, default=to_python)


def _unpack_integers(layout: bytes, data: bytes, position: int = 1) -> tuple[int, ...]:
    """Read big-endian integers as Lua's `struct.unpack` does. Return them, followed by the position after them.

    Positions begin with 1.
    """
    lua_formats = re.findall(rb"\D\d*", layout.removeprefix(b">"))
    python_layout = "".join(INTEGER_FORMATS[lua_format] for lua_format in lua_formats)
    fields = struct.Struct(">" + python_layout)
    return *fields.unpack_from(data, position - 1), position + fields.size
