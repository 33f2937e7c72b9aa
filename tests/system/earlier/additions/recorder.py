"""Records which `redbroker` a process imports, and which code of the release it compiles. See `../evidence.py`.

This folder is copied into the files of a release, and each Python process of the run imports this module at its start.
"""

import functools
import json
import os
import sys
from pathlib import Path
from typing import Any

RUN_FOLDER = Path(__file__).parents[2]
EVIDENCE = RUN_FOLDER / "evidence"


def write(kind: str, value: str) -> None:
    """Append a line to the file of this process. Nothing is buffered, because tests kill processes."""
    with open(EVIDENCE / f"{os.getpid()}.jsonl", "a") as file:
        file.write(json.dumps([kind, value]) + "\n")


def record_source(source: Any, filename: str) -> None:
    """Record code that is compiled, unless it is a file of today's repository or of a library."""
    if os.path.isabs(filename) and not Path(filename).is_relative_to(RUN_FOLDER):
        return
    if source is None and os.path.isfile(filename):  # the script of `python FILE`
        source = Path(filename).read_text()
    if isinstance(source, bytes):
        source = source.decode(errors="replace")
    if isinstance(source, str):
        write("source", source)


def record_event(event: str, arguments: tuple[Any, ...]) -> None:
    """Receive each of Python's audit events."""
    if event == "compile":
        source, filename = arguments
        record_source(source, str(filename))
    elif event == "exec":
        filename = getattr(arguments[0], "co_filename", "")
        if filename.endswith("/redbroker/__init__.py"):
            write("package", os.path.dirname(filename))


@functools.cache  # Python can read a `.pth` file twice
def start() -> None:
    """Record until the process ends."""
    EVIDENCE.mkdir(exist_ok=True)
    sys.addaudithook(record_event)
