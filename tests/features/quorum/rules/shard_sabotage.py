"""The rules of a shard, each broken once. A random schedule must notice each of them."""

from collections.abc import Mapping
from dataclasses import replace

from redbroker.features.quorum.rules.shard import JoiningCopies, Lead, Observation, Step, Store, decide
from redbroker.features.quorum.rules.state import Shard
from tests.features.quorum.rules.shard_model import Rules

Pictures = Mapping[str, Observation | None]


def shrinks_the_copy_list_first(
    shard: Shard, copies_min: int, term: int, seen: Pictures, joining: JoiningCopies
) -> list[Step]:
    """A copy that lags is left out of the copy list, and then of the state."""
    steps = decide(shard, copies_min, term, seen, joining)
    master = seen[shard.master]
    for step in steps:
        if isinstance(step, Store) and step.shard.epoch == shard.epoch and master:
            left_out = shard.in_sync.keys() - step.shard.in_sync.keys()
            if left_out & master.listed:
                return [Lead(shard.master, master.listed - left_out)]
    return steps


def adds_copies_to_the_state_first(
    shard: Shard, copies_min: int, term: int, seen: Pictures, joining: JoiningCopies
) -> list[Step]:
    """A copy that is back is in sync before the copy list names it."""
    steps = decide(shard, copies_min, term, seen, joining)
    for step in steps:
        if isinstance(step, Lead):
            joins = {copy: found.run_id for copy in step.required - shard.in_sync.keys() if (found := seen[copy])}
            if joins:
                return [Store(replace(shard, in_sync={**shard.in_sync, **joins}), "")]
    return steps


class DoesNotWaitForOldWrites(JoiningCopies):
    """A copy is in sync as soon as the copy list names it."""

    def list_written(self, order: Lead, run_ids: Mapping[str, str], replication_id: str, offset: int) -> None:
        super().list_written(order, run_ids, replication_id, 0)


class TakesLostOrdersForDone(JoiningCopies):
    """An order without a reply was not carried out, and never will be."""

    def order_sent(self, order: Lead) -> None:
        pass


def elects_any_copy(shard: Shard, copies_min: int, term: int, seen: Pictures, joining: JoiningCopies) -> list[Step]:
    """A copy that is not in sync can become the master, too."""
    running = {copy: found.run_id for copy, found in seen.items() if found}
    return decide(shard if seen[shard.master] else replace(shard, in_sync=running), copies_min, term, seen, joining)


def ignores_restarts(shard: Shard, copies_min: int, term: int, seen: Pictures, joining: JoiningCopies) -> list[Step]:
    """A restarted copy is still in sync, although the end of its file can be lost."""
    running = {copy: found.run_id if (found := seen[copy]) else run_id for copy, run_id in shard.in_sync.items()}
    return decide(replace(shard, in_sync=running), copies_min, term, seen, joining)


def continues_with_an_empty_disk(
    shard: Shard, copies_min: int, term: int, seen: Pictures, joining: JoiningCopies
) -> list[Step]:
    """If all copies were restarted, the last master continues, whatever its file has."""
    same = {copy: found and replace(found, epoch=shard.epoch) for copy, found in seen.items()}
    return decide(shard, copies_min, term, same, joining)


CHECKS = Rules().checks

SABOTAGE = {
    "a copy leaves the copy list before the state": (Rules(shrinks_the_copy_list_first), 159),
    "a copy joins the state before the copy list": (Rules(adds_copies_to_the_state_first), 0),
    "a copy need not have what was written before": (Rules(joining=DoesNotWaitForOldWrites), 0),
    "an order without a reply is not carried out": (Rules(joining=TakesLostOrdersForDone), 99),
    "any copy may become the master": (Rules(elects_any_copy), 0),
    "a restarted copy is still in sync": (Rules(ignores_restarts), 0),
    "a leader does not wait for the voters": (Rules(state_comes_first=False), 0),
    "a master with an empty disk continues": (Rules(continues_with_an_empty_disk), 0),
    "servers obey orders of an old epoch": (Rules(checks=CHECKS - {"epoch"}), 1116),
    "an old copy list replaces a newer one": (Rules(checks=CHECKS - {"step"}), 0),
    "acks=all counts copies": (Rules(copies_are_named=False), 60),
}
"""With the seed from which on a schedule notices it soon."""
