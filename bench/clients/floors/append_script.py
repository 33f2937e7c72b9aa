"""Compares the time that Redis needs to append one job with that of a bare script, which only runs the same commands.

MONITOR records real sends: each call of the script, and the commands inside it. The bare scripts are written from this
recording, so they follow each change of the real script. Then both are replayed in turns, from the same data, one call
after another. The times are those of `INFO commandstats`. It needs a server of its own, over TCP.
"""

import ast
import re
import socket
import statistics
from collections import Counter
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from redis import Redis

from bench.clients import READY_SECONDS_MAX, run
from redbroker import RedBroker

WARM_UP_JOBS = 20
JOBS = 128
SCRIPT_COMMANDS = {"evalsha", "fcall"}
QUOTED_WORD = re.compile(r'"(?:[^"\\]|\\.)*"')
END_MARK = "end-of-recording"

Command = list[bytes]


class Call(NamedTuple):
    """A command of a client, and the commands that its script has run."""

    command: Command
    inner_commands: list[Command]

    @property
    def shape(self) -> tuple[tuple[bytes, int], ...]:
        """The names and the lengths of the inner commands. Calls with the same shape share a bare script."""
        return tuple((command[0], len(command)) for command in self.inner_commands)


async def record_appends(storage: str, redis: Redis) -> tuple[dict[bytes, bytes], list[Call]]:
    """Send jobs. Return the dumps of all keys from before that, and the calls that have appended the jobs."""
    app = RedBroker(storage)
    url = urlsplit(storage)

    @app.queue("images").function
    def resize(image: int) -> None: ...

    async with app.sending():
        for number in range(WARM_UP_JOBS):
            await resize.send(number)
        dumps = {key: dump for key in redis.scan_iter() if (dump := redis.dump(key))}
        # The monitor of redis-py does not keep binary arguments.
        with socket.create_connection((url.hostname, url.port), READY_SECONDS_MAX) as monitor:
            monitor.sendall(b"MONITOR\r\n")
            monitor.recv(len(b"+OK\r\n"))
            for number in range(JOBS):
                await resize.send(number)
            redis.echo(END_MARK)
            calls = read_calls(monitor)
    appends = [call for call in calls if any(name == b"XADD" for name, _ in call.shape)]
    if len(appends) != JOBS:
        raise AssertionError(f"{JOBS} jobs sent, {len(appends)} appends recorded")
    return dumps, appends


def read_calls(monitor: socket.socket) -> list[Call]:
    """Parse the output of MONITOR up to `END_MARK`. Its lines look like `+1.5 [0 lua] "HGET" "key" "field"`."""
    calls: list[Call] = []
    with monitor.makefile() as lines:
        for line in lines:
            if END_MARK in line:
                break
            origin, _, words = line.partition("]")
            command = [ast.literal_eval(f"b{word}") for word in QUOTED_WORD.findall(words)]
            if origin.endswith("lua"):
                calls[-1].inner_commands.append(command)
            else:
                calls.append(Call(command, []))
    return calls


def write_bare_script(call: Call, similar_calls: list[Call]) -> tuple[str, list[bytes]]:
    """Return a script with only the inner commands of a call, and its arguments.

    Only words that differ between the calls of this shape are arguments. The others, also keys, are constants.
    """
    lines = []
    arguments = []
    for index, command in enumerate(call.inner_commands):
        expressions = []
        for position, word in enumerate(command):
            if all(other.inner_commands[index][position] == word for other in similar_calls):
                escapes = "".join(f"\\{byte}" for byte in word)
                expressions.append(f"'{escapes}'")
            else:
                arguments.append(word)
                expressions.append(f"ARGV[{len(arguments)}]")
        lines.append(f"redis.call({', '.join(expressions)})")
    return "\n".join(lines), arguments


def load_bare_scripts(redis: Redis, calls: list[Call]) -> list[Command]:
    """Load the bare scripts into Redis, and return the command that replaces each call."""
    commands = []
    for call in calls:
        similar_calls = [other for other in calls if other.shape == call.shape]
        source, arguments = write_bare_script(call, similar_calls)
        commands.append([b"EVALSHA", redis.script_load(source).encode(), b"0", *arguments])
    return commands


def replay(redis: Redis, dumps: dict[bytes, bytes], commands: list[Command]) -> tuple[float, Counter[str]]:
    """Restore the data, and call the scripts. Return the microseconds per call, and how often other commands ran."""
    redis.flushdb()
    for key, dump in dumps.items():
        redis.restore(key, 0, dump)
    redis.config_resetstat()
    for command in commands:
        redis.execute_command(*command)
    total_us = 0
    counts = Counter[str]()
    for field, stats in redis.info("commandstats").items():
        name = field.removeprefix("cmdstat_")
        if name in SCRIPT_COMMANDS:
            total_us += stats["usec"]
        else:
            counts[name] = stats["calls"]
    return total_us / len(commands), counts


async def compare(storage: str, turns: int) -> dict[str, Any]:
    """Return the medians of the turns. Raises AssertionError if Redis has counted other commands for a bare script."""
    times_us = []
    with Redis.from_url(storage) as redis:
        dumps, calls = await record_appends(storage, redis)
        real_commands = [call.command for call in calls]
        bare_commands = load_bare_scripts(redis, calls)
        for _ in range(turns):
            real_us, real_counts = replay(redis, dumps, real_commands)
            bare_us, bare_counts = replay(redis, dumps, bare_commands)
            if real_counts != bare_counts:
                raise AssertionError(f"the real script has run {real_counts}, the bare one {bare_counts}")
            times_us.append((real_us, bare_us))
    return {
        "real_us": statistics.median(real_us for real_us, _ in times_us),
        "ratio": statistics.median(real_us / bare_us for real_us, bare_us in times_us),
    }


if __name__ == "__main__":
    run(compare)
