"""Runs `redbroker` commands in the process of the test, which is fast, and captures their output."""

import asyncio
import contextlib
import functools
import io
import os
import subprocess
import sys
from typing import Any, NamedTuple

import orjson

from redbroker.cli import application, main

# A real process runs one command line. Here, typer would build the same commands again and again.
application.build_root = functools.cache(application.build_root)
application.load_command = functools.cache(application.load_command)

REDBROKER = (sys.executable, "-m", "redbroker")
"""The first words of a command in a process of its own."""


class Result(NamedTuple):
    """The exit code and the output of a command."""

    code: int
    out: str
    err: str

    @property
    def json(self) -> Any:
        """The standard output, decoded as JSON."""
        return orjson.loads(self.out)

    @property
    def lines(self) -> list[str]:
        return self.out.splitlines()


class _Stream(io.TextIOWrapper):
    """A text stream in memory. Like the real one, it has a `buffer` for bytes."""

    def __init__(self) -> None:
        super().__init__(io.BytesIO(), encoding="utf-8", write_through=True)

    def text(self) -> str:
        assert isinstance(self.buffer, io.BytesIO)
        return self.buffer.getvalue().decode()


def command(*words: str) -> Result:
    """Run a command line. Unexpected exceptions are raised."""
    out = _Stream()
    err = _Stream()
    code = 0
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        try:
            main(list(words))
        except SystemExit as left:
            code = left.code if isinstance(left.code, int) else 0
    return Result(code, out.text(), err.text())


def own_process(*words: str, **settings: str) -> Result:
    """Run a command line in a process of its own, with these settings in its environment."""
    env = os.environ | {f"REDBROKER_{name.upper()}": value for name, value in settings.items()}
    done = subprocess.run(
        [*REDBROKER, *words], env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=30, check=False
    )
    return Result(done.returncode, done.stdout, done.stderr)


def as_json(*words: str) -> Any:
    """Run a command line with `--format json`, and return what it has printed."""
    return command(*words, "--format", "json").json


def failure(code: int, *words: str) -> str:
    """Run a command line that must end with this exit code, and return its standard error."""
    result = command(*words)
    assert result.code == code, result
    return result.err


async def as_json_in_process(storage_url: str, *words: str) -> Any:
    """Run a command beside the event loop of a test, and return its JSON."""
    result = await asyncio.to_thread(own_process, *words, "--storage", storage_url, "--format", "json")
    return result.json
