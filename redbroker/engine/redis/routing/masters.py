"""Follows the topology: keeps a `Node` for each master, and the route table up to date."""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable

from redbroker.base.background import start_own_task
from redbroker.base.errors import KafkaError
from redbroker.engine.idleness import Idleness
from redbroker.engine.redis.connection import Connection
from redbroker.engine.redis.discovery import ask_node
from redbroker.engine.redis.routing.new_replicas import mark_loading_replicas
from redbroker.engine.redis.routing.node import Node
from redbroker.engine.redis.routing.route_table import RouteTable
from redbroker.engine.redis.routing.shard_members import ShardMembers
from redbroker.engine.redis.target import Target
from redbroker.engine.redis.topology import Master, Topology
from redbroker.engine.storage import Address

REFRESH_INTERVAL_S = 0.2
OWN_TOPOLOGY_S = 1.0
IDLE_SILENCE_S = 25.0
"""Proxies often close a connection after 30 s without a command."""
IDLE_SILENCE_SEVERAL_S = 50.0
"""Several masters mean more connections, and no such proxy. Gateways wait for a minute or more."""

log = logging.getLogger(__name__)


class Masters:
    """The masters as this process knows them. It has no nodes before the first `apply`."""

    def __init__(
        self,
        target: Target,
        topology: Topology,
        find_masters: Callable[[list[Address]], Awaitable[Topology]],
        routes: RouteTable,
        create_node: Callable[[Address], Node],
        idleness: Idleness,
    ) -> None:
        self.topology = topology
        self.nodes: dict[Address, Node] = {}
        self.are_several = False
        """Whether more than one master serves slots."""
        self.unnamed_reason = ""
        """Why acks=all counts every replication client as a replica. Empty: replicas are recognized by name."""
        self.shard_members = ShardMembers()
        self.replica_counts: dict[Address, int] = {}
        """How many replicas each master has, with the missing ones. Empty unless a Redis Cluster decides that."""
        self.refresh_task: asyncio.Task[None] | None = None
        self._target = target
        self._find_masters = find_masters  # it gets the addresses of the known masters
        self._routes = routes
        self._create_node = create_node
        self._idleness = idleness
        self._begun_count = 0  # of refreshes
        self._applied_number = 0  # the latest of them that has succeeded
        self._loop = asyncio.get_running_loop()
        self._nodes_to_close: list[Node] = []  # also former masters: they stay connected until their last reply
        self._owners_at_last_refresh: list[Node] = []  # MOVED changes the route table in between
        self._last_refresh_error = ""  # kept so that it is logged only once
        self._may_refresh = True
        self._change_callbacks: list[Callable[[], None]] = []
        self._refresh_callbacks: list[Callable[[Topology], None]] = []

    @property
    def silence_max_s(self) -> float:
        """How long a connection of an idle process may stay without a PING. It is 0 in any other process."""
        if not self._idleness.is_idle:
            return 0.0
        return IDLE_SILENCE_SEVERAL_S if self.are_several else IDLE_SILENCE_S

    def ensure_node(self, address: Address) -> Node:
        """Return the node with this address. If there is none, create it and start to connect."""
        node = self.nodes.get(address)
        if node is None:
            node = self._create_node(address)
            self.nodes[address] = node
            self._nodes_to_close.append(node)
            if self.unnamed_reason:
                node.acked.count_all_clients()
            node.pipeline.connect()
        return node

    def list_connections(self) -> list[tuple[Address, Connection]]:
        """Return the open connections to all masters, each with its address."""
        connections = []
        for node in self.nodes.values():
            for pipeline in (node.pipeline, node.acked):
                if pipeline.connection is not None:
                    connections.append((pipeline.address, pipeline.connection))  # noqa: PERF401
        return connections

    def count_all_clients(self, reason: str) -> None:
        """Let acks=all count every replication client from now on, because replicas cannot be recognized by name."""
        if self.unnamed_reason:
            return
        log.warning("acks=all counts every client that replicates from a master as a replica: %s.", reason)
        self.unnamed_reason = reason
        for node in self.nodes.values():
            node.acked.count_all_clients()

    # --- reading the topology ------------------------------------------------------------------------------------

    def on_topology_change(self, callback: Callable[[], None]) -> None:
        """Call `callback` when a slot has another master."""
        self._change_callbacks.append(callback)

    def on_refresh(self, callback: Callable[[Topology], None]) -> None:
        """Call `callback` with the topology each time it was read."""
        self._refresh_callbacks.append(callback)

    def refresh_soon(self) -> None:
        """Read the topology again in the background, at most once per `REFRESH_INTERVAL_S`.

        This is also needed if `storage_url` has a single address. After a failover, the address of a proxy or of a
        managed Redis leads to the new master, while open connections still lead to the old one.

        Each caller has seen a sign of trouble, so this also wakes an idle process.
        """
        self._idleness.wake_soon()
        if self.refresh_task is None and self._may_refresh:
            self.refresh_task = start_own_task(self._refresh_and_pause())

    async def _refresh_and_pause(self) -> None:
        """Refresh, and then wait, which keeps the next refresh from starting."""
        await self.refresh()
        await asyncio.sleep(REFRESH_INTERVAL_S)
        self.refresh_task = None

    async def refresh(self) -> None:
        """Read the topology over new connections and apply it, unless a later read was faster. Log a failure.

        A master that seems to have lost a replica is asked itself, because only it is believed in this.
        """
        self._begun_count += 1
        number = self._begun_count
        try:
            topology = await self._read_topology()
            if topology is None:
                return
            own_topologies = await self._ask_masters(self.shard_members.find_masters_to_ask(topology))
            if number > self._applied_number:
                self._applied_number = number
                self.shard_members.remove_departed(own_topologies)
                self.apply(topology)
            self._last_refresh_error = ""
        except KafkaError as error:
            is_connected = any(node.pipeline.connection for node in self.nodes.values())
            is_single_server_down = len(self._target.seeds) <= 1 and not is_connected  # its pipeline logs that
            if not is_single_server_down and error.message != self._last_refresh_error:
                log.warning("The masters of Redis cannot be determined: %s", error.message)
            self._last_refresh_error = error.message
        except Exception:
            log.exception("The masters of Redis cannot be determined")

    async def _read_topology(self) -> Topology | None:
        """Return what the servers report, or None if it cannot be believed. Raises `KafkaError`.

        A single server can become a cluster, and a cluster of one master a single server. Only that master is believed
        in this: any other address may lead to a server without its data.
        """
        topology = await self._find_masters(list(self.nodes))
        known = self.topology
        if topology.cluster != known.cluster:
            if len(known.masters) > 1 or known.quorum is not None:
                return None
            try:
                topology = await ask_node(known.masters[0].address, self._target.access)
            except OSError:
                return None
        return await mark_loading_replicas(topology, known, self._target.access)

    async def _ask_masters(self, masters: list[Master]) -> dict[str, Topology]:
        """Return the topology that each of these masters reports, by its node id. Those that fail are missing."""
        topologies = {}
        for master in masters:
            with contextlib.suppress(OSError, KafkaError):
                topologies[master.node_ids[0]] = await ask_node(master.address, self._target.access, OWN_TOPOLOGY_S)
        return topologies

    # --- using a topology ----------------------------------------------------------------------------------------

    def apply(self, topology: Topology) -> None:
        """Use a new topology: route each slot to its master, and close the connections to former masters.

        A slot whose commands are being retried keeps its `RetryQueue` as its route. The callbacks of `on_refresh` are
        called, and those of `on_topology_change` if a slot has another master now.
        """
        if topology.is_older_than(self.topology):
            return  # a voter that is behind would lead back to a former master
        if topology.cluster != self.topology.cluster:
            log.info("Redis is %s now.", "a cluster" if topology.cluster else "a single server")
        self.topology = topology
        if topology.cluster:
            self.shard_members.add_listed(topology)
        for refresh_callback in self._refresh_callbacks:
            refresh_callback(topology)
        self._nodes_to_close = [node for node in self._nodes_to_close if not node.has_ended()]
        replaced_nodes = self._remove_replaced_nodes(topology)
        self._assign_slots(topology)
        self._retire_or_reroute(replaced_nodes)
        previous_owners = self._owners_at_last_refresh
        self._owners_at_last_refresh = self._routes.owners[:]
        if previous_owners != self._owners_at_last_refresh:
            for change_callback in self._change_callbacks:
                change_callback()

    def _remove_replaced_nodes(self, topology: Topology) -> list[Node]:
        """Remove the nodes whose address leads to another server now, and return them. The address gets a new node."""
        replaced_nodes = [node for node in self.nodes.values() if node.was_replaced(topology)]
        for node in replaced_nodes:
            log.info("%s leads to another server now, probably after a failover.", node.address)
            del self.nodes[node.address]
        return replaced_nodes

    def _assign_slots(self, topology: Topology) -> None:
        """Give each master of the topology a node, its replicas and its slots, and rebuild the routes."""
        routes = self._routes
        first_node = self.ensure_node(topology.masters[0].address)
        if not routes.owners:  # a slot that no master serves needs a route, too
            routes.owners = [first_node]
        if topology.cluster:
            routes.separate_slots()
        else:
            routes.set_owner(0, routes.slot_mask, first_node)  # all slots
        for master in topology.masters:
            node = self.ensure_node(master.address)
            if node.acked.has_copy_list:  # with voters, a hash on the master names the replicas to wait for
                node.acked.use_copy_list(topology.copies_key(master.address))
            elif not self.unnamed_reason:  # replicas can be recognized; otherwise every replication client counts
                # Whether the list is complete, so that a replica that is not in it was removed, and is not just down.
                are_all = topology.lists_all_nodes and self.shard_members.are_all_listed(master)
                node.set_replicas(master.named_replicas, are_all=are_all)
            for first_slot, last_slot in master.ranges:
                routes.set_owner(first_slot, last_slot, node)
        routes.rebuild()

    def _retire_or_reroute(self, replaced_nodes: list[Node]) -> None:
        """Stop using the nodes that serve no slot any more.

        If a node still serves slots but is disconnected, its queued commands are routed again, because their slots may
        have moved. `replaced_nodes` were already removed from `nodes`, because their addresses lead to other servers
        now.
        """
        serving_nodes = set(self._routes.owners)
        self.are_several = len(serving_nodes) > 1
        for node in [*replaced_nodes, *self.nodes.values()]:
            if node in serving_nodes:
                node.pipeline.reroute_if_closed()
                node.acked.reroute_if_closed()
                continue
            if node not in replaced_nodes:
                del self.nodes[node.address]
            node.retire()

    # --- closing -------------------------------------------------------------------------------------------------

    def forbid_refreshes(self) -> None:
        """Let `refresh_soon` do nothing from now on. The caller stops `refresh_task`."""
        self._may_refresh = False

    async def close_nodes(self) -> None:
        """Close the connections to all present and former masters."""
        for node in self._nodes_to_close:  # not a copy: a redirect can add a node meanwhile
            await node.close()
