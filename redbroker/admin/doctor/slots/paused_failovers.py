"""Finds replicas that cannot be promoted, as an interrupted move of slots leaves them."""

from typing import TYPE_CHECKING

from redbroker.engine.health.findings import Finding
from redbroker.engine.redis.resharding.commands import MoveCommands, join_commands

if TYPE_CHECKING:
    from redbroker.engine.redis.resharding.nodes import ClusterView, Node


def check_paused_failovers(view: ClusterView) -> list[Finding]:
    """Return advice for each such replica; none if voters or a provider do the failovers."""
    if view.has_voters or view.is_managed:
        return []
    replicas = [node for node in view.nodes.values() if node.master_id in view.nodes and node.info]
    return [_describe_pause(view, replica) for replica in replicas if replica.is_failover_paused]


def _describe_pause(view: ClusterView, replica: Node) -> Finding:
    master = view.nodes[replica.master_id]
    consequence = f"this replica does not take over if {master.address} fails"
    if not master.info:
        fix = (
            f"start {master.address}. If it is lost, run CONFIG SET cluster-replica-no-failover no on the replica,"
            " which can lack the data of slots that have just moved"
        )
    elif any(node.is_moving for node in view.masters):
        fix = "keep this while slots are moving, and then run `redbroker doctor` again"
    else:
        commands = MoveCommands(view)
        consequence += f". Unless you want that, run these commands{commands.describe_login()}"
        fix = join_commands(commands.resume_failover(replica, master))
    return Finding("advice", str(replica.address), "cluster-replica-no-failover is yes", consequence, fix)
