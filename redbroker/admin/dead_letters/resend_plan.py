"""Counts what a resend of dead letters would do. The commands and the console display this plan."""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from redbroker.admin.dead_letters.letters import DeadLetter, load_closed_offsets, read_dead_letters, resolve_span
from redbroker.admin.dead_letters.partitions import explain_other_partition
from redbroker.admin.dead_letters.resending import ResendPlanner, Selection, add_for_all_groups

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.dead_letters.reruns import Route
    from redbroker.admin.dead_letters.siblings import Position
    from redbroker.engine.metadata.topic import Topic


@dataclass(slots=True)
class ResendPlan:
    """What `resend` would do with a selection."""

    targets: Counter[str] = field(default_factory=Counter)
    """The number of records by the topic that they would be sent to."""
    merged_count: int = 0
    """The number of further dead letters that these records repair."""
    routes: Counter[Route] = field(default_factory=Counter)
    """With `only_failed_group`, the number of records by their route. That includes routes with a refusal."""
    skipped: Counter[str] = field(default_factory=Counter)
    """The number of dead letters that cannot be sent, by the reason."""
    refused: Counter[str] = field(default_factory=Counter)
    """The number of dead letters by a target that this resend may not write to."""
    notes: set[str] = field(default_factory=set)
    """Sentences that the user must see before confirming."""
    has_other_source: bool = False
    """Whether a record goes to its original topic, although its handler has read it in another one."""
    for_all_groups: list[Position] = field(default_factory=list)
    """The first skipped dead letters that can reach their group only through their topic."""

    @property
    def groups(self) -> dict[str, str]:
        """With `only_failed_group`, the group that reads each of the targets."""
        return {route.topic: route.group for route in self.routes if not route.refusal}


async def plan_resend(
    cluster: Cluster,
    topic: Topic,
    selection: Selection,
    *,
    refusal: Callable[[str], str] = lambda target: "",
    open_letters: Sequence[DeadLetter] | None = None,
) -> ResendPlan:
    """Return what `resend` would do with the same selection and `refusal`. This changes nothing.

    It reads all selected dead letters. A page has no time for that: it passes the `open_letters` that it has read, and
    gets the plan for those.
    """
    planner = ResendPlanner(cluster, selection, await load_closed_offsets(cluster, topic), refusal)
    plan = ResendPlan()

    async def add_to_plan(dead_letter: DeadLetter) -> None:
        has_other_source = dead_letter.source != dead_letter.history.topic
        if has_other_source and not selection.only_failed_group and planner.is_selected(dead_letter):
            plan.has_other_source = True
        if planner.is_pending(dead_letter):
            await _add_step(plan, cluster, planner, dead_letter)

    if open_letters is None:
        await planner.load_siblings(topic)
        span = await resolve_span(cluster, topic, selection.positions)
        async for dead_letter in read_dead_letters(cluster, topic, span):
            await add_to_plan(dead_letter)
    else:
        planner.add_siblings(open_letters)
        for dead_letter in open_letters:
            await add_to_plan(dead_letter)
    plan.notes |= planner.notes
    plan.notes.discard("")
    return plan


async def _add_step(plan: ResendPlan, cluster: Cluster, planner: ResendPlanner, dead_letter: DeadLetter) -> None:
    """Count in the plan whether a dead letter would be refused, skipped or sent, and collect its warnings.

    A route is the way to only the group that has failed. Siblings are the other dead letters that the same record
    repairs: once they are taken, the planner does not send them.
    """
    step = await planner.plan_step(dead_letter)
    if step.refusal:
        plan.refused[step.target] += 1
        return
    if step.route:
        plan.routes[step.route] += 1
    if step.obstacle:
        plan.skipped[step.obstacle] += 1
        add_for_all_groups(plan.for_all_groups, step)
        return
    plan.targets[step.target] += 1
    plan.merged_count += len(planner.take_siblings(step))
    if step.route:
        plan.notes.add(step.route.note)
    else:
        plan.notes.add(explain_other_partition(step.dead_letter, cluster.get_topics().get(step.target)))
