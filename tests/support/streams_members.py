"""Members of a streams group (KIP-1071) without Java, for tests of what shows or changes groups.

Their topology reads `orders`, and has a store with the changelog `GROUP-log`.
"""

from redbroker.engine import Engine
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.rules.streams_groups.assignor import Tasks
from redbroker.engine.rules.streams_groups.heartbeat import StreamsHeartbeat
from redbroker.engine.rules.streams_groups.topology import InternalTopic, Subtopology, Topology
from tests.support.waiting import until

AT_ONCE = {"streams.initial.rebalance.delay.ms": "0", "streams.assignment.interval.ms": "0"}


async def join_streams(engine: Engine, group: str, *members: str, commit: int | None = None) -> None:
    """Join with one standby replica, and send heartbeats until the group is Stable, or NotReady without `orders`.

    Each member has its own process, and the client id `MEMBER-client`. The first one commits an offset of `orders:0`.
    """
    await engine.topics.configs.change_group(group, AT_ONCE | {"streams.num.standby.replicas": "1"})
    if (orders := engine.topics.get("orders")) and not engine.topics.get(f"{group}-log"):
        await engine.topics.create(f"{group}-log", orders.partitions)
    topology = Topology(0, (Subtopology("0", ("orders",), changelogs=(InternalTopic(f"{group}-log"),)),))
    epochs = dict.fromkeys(members, 0)
    tasks = dict.fromkeys(members, Tasks())

    async def settled() -> bool:
        for each, epoch in epochs.items():
            heartbeat = StreamsHeartbeat(
                each,
                epoch,
                rebalance_timeout_ms=60_000,
                topology=None if epoch else topology,
                owned=tasks[each],
                process_id=each,
                client_id=f"{each}-client",
                client_host="10.0.0.1",
            )
            response = await engine.groups.streams_heartbeat(group, heartbeat)
            epochs[each] = response.member_epoch
            tasks[each] = response.assigned or tasks[each]
        found = await engine.groups.get(group)
        return found is not None and found.state == ("Stable" if orders else "NotReady")

    await until(settled)
    if commit is not None:
        offsets = [Commit("orders", 0, commit)]
        assert await engine.offsets.commit(group, offsets, member_id=members[0], epoch=epochs[members[0]]) == [None]


async def leave_streams(engine: Engine, group: str, *members: str) -> None:
    """Leave the group."""
    for each in members:
        await engine.groups.streams_heartbeat(group, StreamsHeartbeat(each, -1))
