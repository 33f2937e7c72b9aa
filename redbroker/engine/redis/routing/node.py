"""The connections to one master."""

from collections.abc import Sequence
from dataclasses import dataclass

from redbroker.engine.redis.acked_pipeline import AckedPipeline
from redbroker.engine.redis.pipeline import Pipeline
from redbroker.engine.redis.replicas import Replica
from redbroker.engine.redis.topology import Topology
from redbroker.engine.storage import Address


@dataclass(slots=True, eq=False)
class Node:
    """One master, with two connections: `acked` for scripts that wait for replicas, `pipeline` for other commands."""

    address: Address
    pipeline: Pipeline
    acked: AckedPipeline

    def set_replicas(self, replicas: Sequence[Replica], *, are_all: bool) -> None:
        """Set the replicas whose acknowledgements acks=all counts. `are_all`: none was omitted for being down.

        A new replica is left out while it loads its first copy of the data, because it cannot acknowledge writes yet. A
        loading replica does count if it has counted before, or if no replica was known before.
        """
        old_names = self.acked.replica_names
        new_names = tuple(
            replica.names for replica in replicas if not replica.loading or not old_names or replica.names in old_names
        )
        if new_names != old_names:  # otherwise the old tuple stays, because the pipeline compares by identity
            self.acked.replica_names = new_names
        self.acked.in_sync.use_listed(replicas, are_all=are_all)

    def retire(self) -> None:
        """Stop using a server that is no longer a master. Each connection closes after its last reply."""
        self.pipeline.retire()
        self.acked.retire()

    def has_ended(self) -> bool:
        """Return whether the node has no connection, and will not connect again."""
        return all(pipeline.retired and pipeline.connection is None for pipeline in (self.pipeline, self.acked))

    def was_replaced(self, topology: Topology) -> bool:
        """Return whether this node's address leads to another server now, while a connection to the old one is open."""
        for connection in (self.pipeline.connection, self.acked.connection):
            if connection is not None and topology.has_replaced(connection.server_ids):
                return True
        return False

    async def close(self) -> None:
        """Close both connections."""
        await self.pipeline.close()
        await self.acked.close()
