"""Plays all scenes with streams groups: the stories in `stories.txt`, random stories, and single requests."""

import asyncio
import random
import re
from collections.abc import Iterator
from pathlib import Path

from tests.kafka_clients.streams_groups import single_requests
from tests.kafka_clients.streams_groups.application import SHARED, Application
from tests.kafka_clients.transactions.producer import create_topic, wait_for_coordinators
from tests.kafka_clients.transactions.stage import Answers, Stage, outcome
from tests.support.wire_client import WireClient

AT_ONCE = 8
SEEDS = range(6)
RANDOM_STEPS = 30
ACTIONS = {
    "beats": 10,
    "idles": 3,
    "beats epoch=-1": 1,
    "beats rack=r": 1,
    "beats port=81": 1,
    "commits two own epoch=-1": 2,
    "fetches": 1,
    "joins": 1,
    "joins port=80": 1,
    "leaves": 3,
}
"""What a member does in random stories, and how often."""

Story = tuple[str, str, list[str]]
"""A name, a topology and steps."""


def stories() -> Iterator[Story]:
    """Return the written stories and the random ones."""
    text = re.sub(r"(?m)^#.*", "", Path(__file__).with_name("stories.txt").read_text())
    for name, topology, steps in re.findall(r"\[(.*)\] (.*)\n([^[]*)", text):
        yield name, topology, re.split(r"; |\n", steps.strip())
    for seed in SEEDS:
        yield f"random {seed}", "two +store", _random_steps(random.Random(seed), standby=seed % 2)


def _random_steps(chance: random.Random, standby: int) -> list[str]:
    """Return steps of two members with two tasks. Member b is static."""
    steps = ["create store 2", f"set num.standby.replicas={standby}", "a joins", "b joins instance=i"]
    for action in chance.choices(list(ACTIONS), list(ACTIONS.values()), k=RANDOM_STEPS):
        member, other = chance.sample("ab", 2)
        instance = " instance=i" * (member == "b")
        if action == "leaves":
            steps += [f"{member} leaves", f"{other} beats", f"{member} joins{instance}"]
        elif action.startswith("joins") and instance:
            steps += ["b pauses", "a beats", f"b {action}{instance}"]
        else:
            steps.append(f"{member} {action}")
    return [*steps, "describe"]


async def record(client: WireClient, *beginnings: str) -> dict[str, Answers]:
    """Play the scenes whose names begin like this, or all. Return the answers by scene and cell."""
    await wait_for_coordinators(client)
    stage = Stage(client)
    await stage.new_topic(stage.topic)
    for name, partitions in SHARED.items():
        await create_topic(client, f"{stage.topic}-{name}", partitions)
    limit = asyncio.Semaphore(AT_ONCE)

    async def play(topology: str, steps: list[str]) -> Answers:
        async with limit:
            return await Application(stage, topology).play(steps)

    found = {}
    for scene, cells in single_requests.scenes(stage).items():
        if scene.startswith(beginnings or ""):
            answers = await asyncio.gather(*(outcome(cell(), name, limit) for name, cell in cells.items()))
            found[scene] = dict(zip(cells, answers, strict=True))
    chosen = {name: play(*story) for name, *story in stories() if name.startswith(beginnings or "")}
    found |= zip(chosen, await asyncio.gather(*chosen.values()), strict=True)
    client.close()
    return found
