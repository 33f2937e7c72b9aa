"""Records the answers of a Kafka server, and reads and writes them as text."""

import asyncio
from pathlib import Path

from tests.kafka_clients.transactions import coordinator, lists, log, offsets
from tests.kafka_clients.transactions.producer import wait_for_coordinators
from tests.kafka_clients.transactions.stage import SCENES, Answers
from tests.support.wire_client import WireClient

ALL = (coordinator, offsets, log, lists)
"""The modules with scenes."""
AT_ONCE = 32
INDENT = "    "
RETRIED = "CONCURRENT_TRANSACTIONS, then "


async def record(client: WireClient, *beginnings: str) -> dict[str, Answers]:
    """Play the scenes whose names begin like this, or all. Return the answers by scene and cell."""
    await wait_for_coordinators(client)
    limit = asyncio.Semaphore(AT_ONCE)  # many waiting requests would let transactions time out
    names = [name for name in SCENES if not beginnings or name.startswith(beginnings)]
    try:
        return dict(zip(names, await asyncio.gather(*(SCENES[name](client, limit) for name in names)), strict=True))
    finally:
        client.close()


def written(answers: dict[str, Answers]) -> str:
    """Return the answers as text: one line per cell. If an answer has several lines, they follow it."""
    lines = []
    for scene, cells in answers.items():
        lines += ["", f"[{scene}]"]
        width = max([len(cell) for cell, answer in cells.items() if "\n" not in answer], default=0)
        for cell, answer in cells.items():
            first, *more = answer.split("\n")
            lines += [cell, *(INDENT + each for each in (first, *more))] if more else [f"{cell:{width}} : {answer}"]
    return "\n".join(lines[1:]) + "\n"


def read(text: str) -> dict[str, Answers]:
    """Return the answers in a text of `written`. Lines that begin with # are comments."""
    found: dict[str, Answers] = {}
    cell = ""
    for line in text.splitlines():
        if line.startswith("["):
            cells = found.setdefault(line.strip("[]"), {})
        elif line.startswith(INDENT):
            cells[cell] = f"{cells[cell]}\n{line.strip()}".lstrip()
        elif line and not line.startswith("#"):
            cell, _, answer = line.partition(" : ")
            cell = cell.rstrip()
            cells[cell] = answer
    return found


KAFKA = read(Path(__file__).with_name("kafka-4.4.txt").read_text())
"""What Apache Kafka answers."""
DIFFERENT = read(Path(__file__).with_name("differences.txt").read_text())
"""Answers of RedBroker that are different on purpose."""


def wrong(
    scene: str, answers: Answers, kafka: dict[str, Answers] = KAFKA, different: dict[str, Answers] = DIFFERENT
) -> list[str]:
    """Return the wrong answers of RedBroker in one scene."""
    expected = kafka[scene] | different.get(scene, {})
    return [
        f"{cell}\n  expected {expected[cell]}\n  but got  {answer}"
        for cell, answer in answers.items()
        # A client repeats the request after CONCURRENT_TRANSACTIONS, so RedBroker may answer at once.
        if answer not in (expected[cell], expected[cell].replace(RETRIED, ""))
    ]
