"""The hash slots of a Redis Cluster whose move has stopped half way, and what RedBroker stores in them."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin.applications import load_descriptions
from redbroker.admin.reports.problem_rows import Problem, build_problem
from redbroker.base.errors import KafkaError
from redbroker.engine.keys import GroupKeys, MetaKeys, PartitionKeys
from redbroker.engine.slots import key_slot

if TYPE_CHECKING:
    from redbroker.admin.reports.extensions import ReportExtensions
    from redbroker.engine import Engine

METADATA_SLOT = key_slot(MetaKeys(prefix="").topics)
NAMED_MAX = 5


class OpenSlot(NamedTuple):
    """A slot, the master that it was to leave, and the names of its contents; None if they could not be read."""

    slot: int
    source: str
    contents: Sequence[str] | None = None

    @property
    def has_metadata(self) -> bool:
        """Whether all processes need this slot."""
        return self.slot == METADATA_SLOT


async def load_open_slots(engine: Engine, extensions: ReportExtensions, wait_s: float) -> list[OpenSlot]:
    """Return the slots that stay open for `wait_s`, while no key moves. Each request may take as long."""
    sources = await engine.storage.find_stalled_slots(wait_s)
    names_by_slot: dict[int, list[str]] = {}
    is_complete = False
    if sources and METADATA_SLOT not in sources:
        with contextlib.suppress(KafkaError, TimeoutError):
            async with asyncio.timeout(wait_s):
                async for name, key in _list_contents(engine, extensions):
                    names_by_slot.setdefault(key_slot(key), []).append(name)
                is_complete = True
    return [
        OpenSlot(slot, source, names_by_slot.get(slot, [] if is_complete else None))
        for slot, source in sorted(sources.items())
    ]


async def _list_contents(engine: Engine, extensions: ReportExtensions) -> AsyncIterator[tuple[str, bytes]]:
    """Yield the name and a key of each partition, group and stream task."""
    prefix = engine.settings.key_prefix
    for topic in list(engine.topics.all().values()):
        for index in range(topic.partitions):
            yield f"{topic.name}:{index}", PartitionKeys.states(prefix, topic.name) % index
    for group in await engine.groups.list():
        yield f"group {group.name}", GroupKeys(prefix, group.name).state
    for name, description in (await load_descriptions(engine)).items():
        application = extensions.parse_application(engine, name, description)
        for task in application.iter_tasks():
            yield f"stream {name}", task.key


def describe_open_slot(open_slot: OpenSlot) -> Problem:
    """Return the problem of an open slot. It is harmless only if the slot is known to be unused."""
    slot, source, contents = open_slot
    is_unused = contents is not None and not contents
    if open_slot.has_metadata:
        effect = "It has the metadata of the cluster, so no worker, app or command can start."
    elif contents:
        more = " and more" if len(contents) > NAMED_MAX else ""
        effect = f"Requests for {', '.join(contents[:NAMED_MAX])}{more} fail."
    elif is_unused:
        effect = "It has no partition, group or stream. A transaction or the result of a job may fall into it."
    else:
        effect = "Requests for whatever is stored in it fail."
    return build_problem(
        "open_slot",
        "info" if is_unused else "critical",
        "redis",
        source,
        detail=f"{slot}:metadata" if open_slot.has_metadata else str(slot),
        sentence=f"Slot {slot} is open" if is_unused else f"Writes have stopped in slot {slot}, which is open",
        effect=f"Its move away from {source} has stopped. {effect}",
        remedy="Do not use --cluster fix, which can lose records. End the move with the commands that doctor prints.",
        fix="redbroker doctor",
    )
