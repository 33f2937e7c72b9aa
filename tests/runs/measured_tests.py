"""A plugin of pytest for `make coverage`: it writes down what each test costs, and which blocks of statements it runs.

Each process of the run gets its own file of hits, which the programs of its tests inherit. After a test, the hits of
that file belong to this test.
"""

from __future__ import annotations

import json
import mmap
import os
import re
import sys
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from functools import cache
from pathlib import Path

import pytest

from tests.runs.processor_time import read_family_cpu_s

FOLDER = Path("build/coverage").absolute()
SHARED_HITS = FOLDER / "shared.hits"
HITS_VARIABLE = "COVERAGE_HITS"


@dataclass
class Measurement:
    """One run of one test, with the fixtures that it has started."""

    name: str
    cpu_s: float
    wall_s: float
    blocks: list[int]


def read_measurements() -> list[Measurement]:
    """Return the tests of the last run."""
    lines = [line for path in sorted(FOLDER.glob("*.jsonl")) for line in path.read_text().splitlines()]
    return [Measurement(**json.loads(line)) for line in lines]


def read_other_blocks() -> set[int]:
    """Return the blocks that belong to no single test. Nearly all have run in the imports before the first one."""
    return {block for path in FOLDER.glob("*.hits") for block in list_blocks(path.read_bytes())}


def list_blocks(hits: bytes) -> list[int]:
    """Return the numbers of the blocks that have run."""
    return [hit.start() for hit in re.finditer(b"\x01", hits)]


@cache
def map_own_hits(pid: int) -> mmap.mmap:
    """Create a file of hits, and let the probes of this process and of its later children write there."""
    path = FOLDER / f"{pid}.hits"
    path.write_bytes(bytes(SHARED_HITS.stat().st_size))
    with path.open("r+b") as file:
        hits = mmap.mmap(file.fileno(), 0)
    os.environ[HITS_VARIABLE] = str(path)
    for name, module in list(sys.modules.items()):
        if name.startswith(("redbroker", "workers")) and "__hits__" in vars(module):
            module.__hits__ = hits
    return hits


def take_blocks(hits: mmap.mmap) -> list[int]:
    """Return the numbers of the blocks that have run, and clear their hits."""
    blocks = list_blocks(hits[:])
    for block in blocks:
        hits[block] = 0
    return blocks


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    pid = os.getpid()
    hits = map_own_hits(pid)
    start_cpu_s = read_family_cpu_s(pid)
    start_s = time.monotonic()
    result = yield
    measurement = Measurement(
        name=item.nodeid,
        cpu_s=max(0.0, read_family_cpu_s(pid) - start_cpu_s),
        wall_s=time.monotonic() - start_s,
        blocks=take_blocks(hits),
    )
    with (FOLDER / f"{pid}.jsonl").open("a") as file:
        print(json.dumps(asdict(measurement)), file=file)
    return result
