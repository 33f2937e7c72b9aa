"""What an application has declared: a graph of operations, from source topics to others. See `plan/steps.py`."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from redbroker.features.streams.plan.describing import describe_plan
from redbroker.features.streams.plan.graph import Graph
from redbroker.features.streams.plan.plan import Plan
from redbroker.features.streams.plan.steps import make_plan
from redbroker.features.streams.state.description import Application


@dataclass(eq=False)
class Topology(Graph):
    """The graph of all stream operations of an app: `app.topology`. `describe` returns it for people and tools.

    nodes   in the order in which the application declares them. So parents come first
    """

    _started_plan: Plan | None = field(default=None, init=False)
    """The plan with which the app has last started. It has nodes of its own, so the declared ones never change."""

    def describe(self, application_id: str = "", partitions: Mapping[str, int] | None = None) -> Application:
        """Return a description of all operations, topics and stores. It needs no connection, so the app need not run.

        application_id   the `id` of the description
        partitions       the number of partitions of each topic, if known. Then the description shows the number of
                         tasks

        print(app.topology.describe())
        """
        return describe_plan(find_plan(self), application_id, partitions)

    @property
    def stored(self) -> Application:
        """The description that Redis has since the app started."""
        return Application() if self._started_plan is None else self._started_plan.stored


def keep_plan(topology: Topology, plan: Plan) -> None:
    """Remember the plan with which an app starts, for its queries and for `describe`."""
    topology._started_plan = plan


def find_plan(topology: Topology) -> Plan:
    """Return the plan with which an app has started. Before that, return the one that it gets without stored state."""
    plan = topology._started_plan
    if plan is None or sum(not node.is_added for node in plan.nodes) < len(topology.nodes):  # it has declared more
        return make_plan(topology)
    return plan
