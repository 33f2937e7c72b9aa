"""The assignor of share groups, which Kafka calls `simple`. Several members can read a partition.

If all members subscribe to the same topics, these are assigned together. Otherwise, each topic is assigned by itself:

* All partitions have the same number of readers: the lowest with which each member gets a partition.
* The numbers of partitions of two members differ by one at most.
* Members keep their partitions if this allows it.
"""

import math
from collections.abc import Mapping, Sequence

from redbroker.engine.rules.assignors import (
    NO_PARTITIONS,
    Partition,
    Partitions,
    Subscriber,
    divide_evenly,
    group_subscribers_by_topic,
    have_equal_subscriptions,
    list_partitions,
)


def simple(
    subscribers: Mapping[str, Subscriber], partitions: Mapping[str, int], current: Mapping[str, Partitions]
) -> dict[str, Partitions]:
    """Return the partitions of each member of a share group. A partition can have several readers.

    `partitions` is the number of partitions of each topic id, and `current` is the last target. If all members have the
    same subscription, all topics are assigned together. Otherwise each topic is assigned by itself.
    """
    members_by_topic = group_subscribers_by_topic(subscribers)
    all_topics = sorted(members_by_topic)
    assigns_together = have_equal_subscriptions(subscribers)
    topic_batches = [all_topics] if assigns_together else [[topic] for topic in all_topics]
    target: dict[str, set[Partition]] = {member: set() for member in subscribers}
    for topics in topic_batches:
        batch_partitions = list_partitions(topics, partitions)
        if not batch_partitions:
            continue
        least_loaded_first = sorted(members_by_topic[topics[0]], key=lambda member: len(target[member]))
        for member, assigned in spread(least_loaded_first, batch_partitions, current).items():
            target[member] |= assigned
    return {member: frozenset(assigned) for member, assigned in target.items()}


def spread(
    members: Sequence[str], partitions: Sequence[Partition], current: Mapping[str, Partitions]
) -> dict[str, set[Partition]]:
    """Return the partitions of each member, for members that all subscribe to all these partitions.

    Each partition gets the same number of readers: the lowest with which each member gets a partition. Members keep
    what they have in `current` if they can. If the result cannot be even, the members that had the most partitions get
    one more than the others. In a tie, the order of `members` decides.
    """
    readers_per_partition = math.ceil(len(members) / len(partitions))
    previous = {member: current.get(member, NO_PARTITIONS).intersection(partitions) for member in members}
    most_first = sorted(members, key=lambda member: -len(previous[member]))
    # A member's open slots are the number of partitions that it has yet to get. Members without any are removed.
    open_slots = divide_evenly(readers_per_partition * len(partitions), most_first)
    readers: dict[Partition, set[str]] = {partition: set() for partition in partitions}
    assigned: dict[str, set[Partition]] = {member: set() for member in members}

    def assign(member: str, partition: Partition) -> None:
        assigned[member].add(partition)
        readers[partition].add(member)
        slots_left = open_slots.pop(member) - 1
        if slots_left:
            open_slots[member] = slots_left  # now at the end of the dict, so that members take turns

    def find_reader(partition: Partition) -> str:
        """Return a member that has yet to get a partition, and does not read this one.

        If there is none, take another partition away from a member that does not read this one, and return that member.
        """
        for member in open_slots:
            if member not in readers[partition]:
                return member
        # All members with open slots read it already. One of them takes over a partition from a member that does not.
        receiver = next(iter(open_slots))
        donor = next(member for member in members if member not in readers[partition])
        moved_partition = min(assigned[donor] - assigned[receiver])
        assigned[donor].remove(moved_partition)
        readers[moved_partition].remove(donor)
        open_slots[donor] = 1
        assign(receiver, moved_partition)
        return donor

    # First, members keep their previous partitions. Those with the fewest begin, because they have the least choice.
    for member in reversed(most_first):
        fewest_readers_first = sorted(previous[member], key=lambda partition: (len(readers[partition]), partition))
        for partition in fewest_readers_first:
            if member in open_slots and len(readers[partition]) < readers_per_partition:
                assign(member, partition)
    # Then each partition gets the readers that it still lacks.
    for partition in partitions:
        while len(readers[partition]) < readers_per_partition:
            assign(find_reader(partition), partition)
    return assigned
