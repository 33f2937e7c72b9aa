"""Gives the queries of an app their reader of stores, which belongs to the engine of the current run."""

from typing import TYPE_CHECKING

from redbroker.base.background import get_running_loop_or_none
from redbroker.engine.interface import require_redis
from redbroker.features.streams.app.distant_stores import DistantStores
from redbroker.features.streams.declare.topology import Topology, find_plan
from redbroker.features.streams.run.query import StoreReads, Stores

if TYPE_CHECKING:
    from redbroker.app.hosting.host import Host
    from redbroker.features.streams.plan.plan import Plan
    from redbroker.features.streams.state.description import Application


class AppStores:
    """The stores of the app that `host` runs."""

    def __init__(self, host: Host, topology: Topology) -> None:
        self._host = host
        self._declared = host.declared
        self._topology = topology
        self._stores: Stores | None = None

    def get_reader(self) -> StoreReads:
        """Return the reader for a query. From another event loop, it reads through the app's."""
        calls = self._host.calls
        if self._declared.sender.late_start is None and calls.loop in (None, get_running_loop_or_none()):
            return self._get_stores()
        return DistantStores(self._wait_for_stores, calls)

    async def _wait_for_stores(self) -> Stores:
        """Return the stores when the app has connected. Raises KafkaError."""
        await self._declared.sender.wait_for_start(timeout_s=0)
        return self._get_stores()

    def _get_stores(self) -> Stores:
        engine = require_redis(self._host.connection.engine)
        if self._stores is None or self._stores.engine is not engine:
            plan = find_plan(self._topology)
            self._stores = Stores(engine, self._declared.application_id, plan, on_change=self._follow_deployment)
        return self._stores

    def _follow_deployment(self, stored: Application) -> Plan:
        """Return the plan for queries: a new one if this process only sends, and otherwise that of its start."""
        if self._declared.has_streams and self._host.instance.only_sends:
            from redbroker.features.streams.app.topics import follow_deployment  # `read_topic` has imported it

            follow_deployment(self._topology, stored)
        return find_plan(self._topology)
