"""Deletes the state of stream applications. This works only over Redis."""

from __future__ import annotations

from typing import TYPE_CHECKING

from redbroker.admin.positions import Position, resolve
from redbroker.admin.reports.applications import applications_of, described
from redbroker.base.errors import raised
from redbroker.engine.streams.stored_state import delete_state
from redbroker.streams.description import Application

if TYPE_CHECKING:
    from redbroker.admin.over_redis import OverRedis


async def reset_application(cluster: OverRedis, name: str, to: Position) -> dict[str, list[int]]:
    """Let an application without members begin anew at a position. Returns its first offsets in each topic.

    Tables begin at their start: a row that has not changed since is still needed.
    """
    before = await described(cluster.engine, name)
    after = Application(id=name, tables=before.tables)
    sources = {topic for part in before.parts for topic in {*part.topics} - {*part.internal}} | before.starts.keys()
    for each in sorted(sources):
        if topic := cluster.topics().get(each):
            position = Position.parse("start") if each in before.tables else to
            after.starts[each] = list((await resolve(cluster, topic, position, range(topic.partitions))).values())
    await _delete_state(cluster, before, "reset stream application")
    await applications_of(cluster.engine).change(name, lambda _: after.model_dump_json().encode())
    return after.starts


async def delete_application(cluster: OverRedis, name: str) -> None:
    """Delete an application without members."""
    await _delete_state(cluster, await described(cluster.engine, name), "delete stream application")
    await applications_of(cluster.engine).delete(name)  # this comes last: an interrupted call can be repeated


async def _delete_state(cluster: OverRedis, application: Application, change: str) -> None:
    """Delete the stores, the internal topics and the offsets."""
    engine = cluster.engine
    name = application.id
    await cluster.report("group.require_empty", name)
    await delete_state(engine.storage, engine.settings.key_prefix, name)
    for topic in {each for part in application.parts for each in part.internal if each in cluster.topics()}:
        await cluster.delete_topic(topic)
    if await engine.groups.get(name) is not None:
        for result in await engine.groups.delete([name]):
            raised(result)
    await cluster.caller.changed(change, application=name)
