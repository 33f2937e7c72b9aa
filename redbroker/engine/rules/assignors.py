"""Server-side assignors (KIP-848). They compute which member reads which partition.

    assignor(subscribers, partitions, current) -> target

`subscribers` are the members by id, `partitions` is the number of partitions of each topic id, and `current` is the
last target. Each partition gets exactly one of the topic's subscribers. Equal arguments have equal results.

* `uniform`: the numbers of partitions differ as little as possible, and then as few partitions as possible move. A
  member first gives up the partitions that it got last. So if a member replaces another one, it gets that one's
  partitions, and the other members keep their own.
* `range`: each member gets one contiguous range of each topic. Static members come first, by group.instance.id, then
  the others by member id. So topics with equal subscribers and numbers of partitions are co-partitioned.
"""

import heapq
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from math import inf
from typing import NamedTuple

Partition = tuple[str, int]
"""(topic id as 32 hex digits, partition)"""
Partitions = frozenset[Partition]
NO_PARTITIONS: Partitions = frozenset()


class Subscriber(NamedTuple):
    """A member: the ids of the existing topics that it subscribes to, and its group.instance.id.

    `epochs` has the member's current partitions, each with the epoch in which the member got it.
    """

    topics: frozenset[str]
    instance_id: str | None = None
    epochs: Mapping[Partition, int] = {}

    def seniority_key(self, partition: Partition) -> tuple[float, int, str]:
        """Return a key that sorts partitions by how long the member has had them, the longest first.

        Partitions that the member does not have come last.
        """
        topic_id, index = partition
        return self.epochs.get(partition, inf), index, topic_id


Assignor = Callable[[Mapping[str, Subscriber], Mapping[str, int], Mapping[str, Partitions]], dict[str, Partitions]]


def uniform(
    subscribers: Mapping[str, Subscriber], partitions: Mapping[str, int], current: Mapping[str, Partitions]
) -> dict[str, Partitions]:
    """Return the partitions of each member: as even in number as possible, and then with the fewest moves.

    `partitions` is the number of partitions of each topic id, and `current` is the last target.
    """
    if not subscribers:
        return {}
    members_by_topic = group_subscribers_by_topic(subscribers)
    free = set(list_partitions(members_by_topic, partitions))
    owned: dict[str, set[Partition]] = {}
    for member in sorted(subscribers):
        topics = subscribers[member].topics
        # The member keeps the partitions of its last target that still exist, if it still subscribes to their topic.
        previous_partitions = free.intersection(current.get(member, NO_PARTITIONS))
        owned[member] = {(topic, index) for topic, index in previous_partitions if topic in topics}
        free -= owned[member]
    if have_equal_subscriptions(subscribers):
        assign_equally(owned, free, subscribers)
    else:
        assign_to_least_loaded(owned, free, members_by_topic)
        balance(owned, subscribers, members_by_topic)
    return {member: frozenset(assigned) for member, assigned in owned.items()}


def group_subscribers_by_topic(subscribers: Mapping[str, Subscriber]) -> dict[str, list[str]]:
    """Return the sorted ids of the members that subscribe to each topic."""
    members_by_topic: dict[str, list[str]] = {}
    for member in sorted(subscribers):
        for topic in subscribers[member].topics:
            members_by_topic.setdefault(topic, []).append(member)
    return members_by_topic


def list_partitions(topics: Iterable[str], partition_counts: Mapping[str, int]) -> list[Partition]:
    """Return all partitions of these topics, in order."""
    partitions: list[Partition] = []
    for topic in topics:
        partitions.extend((topic, index) for index in range(partition_counts[topic]))
    return partitions


def have_equal_subscriptions(subscribers: Mapping[str, Subscriber]) -> bool:
    """Return whether there are members, and all subscribe to the same topics."""
    return len({subscriber.topics for subscriber in subscribers.values()}) == 1


def divide_evenly(total: int, members: Sequence[str]) -> dict[str, int]:
    """Return each member's share of `total`. If it does not divide evenly, the first members get one more."""
    share, remainder = divmod(total, len(members))
    return {member: share + 1 if position < remainder else share for position, member in enumerate(members)}


def assign_to_least_loaded(
    owned: dict[str, set[Partition]], free: set[Partition], members_by_topic: Mapping[str, list[str]]
) -> None:
    """Add each free partition to `owned`, for the subscriber of its topic that has the fewest partitions."""

    def fewest_subscribers_first(partition: Partition) -> tuple[int, Partition]:
        topic, _ = partition
        return len(members_by_topic[topic]), partition

    for partition in sorted(free, key=fewest_subscribers_first):
        topic, _ = partition
        least_loaded = min(members_by_topic[topic], key=lambda member: (len(owned[member]), member))
        owned[least_loaded].add(partition)


def assign_equally(
    owned: dict[str, set[Partition]], free: set[Partition], subscribers: Mapping[str, Subscriber]
) -> None:
    """Distribute all partitions evenly among members that have the same subscription.

    `owned` has the partitions of each member, and `free` those without an owner. Both are changed in place. Afterwards,
    the numbers of partitions of two members differ by one at most.

    A member with too many partitions gives up those that it got last. If the partitions do not divide evenly, some
    members get an extra one. Members that already have an extra one are preferred, so that it need not move.
    """
    total = len(free) + sum(map(len, owned.values()))
    share = total // len(owned)

    def rank_for_extra_partition(member: str) -> tuple[float, int, str]:
        """Return a key that sorts members by their claim to one partition more than `share`, the strongest first.

        The longer a member has had the partition that it would otherwise lose, the stronger is its claim.
        """
        epochs = sorted(subscribers[member].epochs.get(partition, inf) for partition in owned[member])
        epoch_at_stake = epochs[share] if len(epochs) > share else inf
        return epoch_at_stake, -len(epochs), member

    quotas = divide_evenly(total, sorted(owned, key=rank_for_extra_partition))
    for member, quota in quotas.items():
        if len(owned[member]) > quota:
            oldest_first = sorted(owned[member], key=subscribers[member].seniority_key)
            surplus = set(oldest_first[quota:])
            owned[member] -= surplus
            free |= surplus
    below_quota = deque(member for member in sorted(quotas) if len(owned[member]) < quotas[member])
    for partition in sorted(free):  # round robin, so that each topic is spread
        member = below_quota.popleft()
        owned[member].add(partition)
        if len(owned[member]) < quotas[member]:
            below_quota.append(member)


def balance(
    owned: dict[str, set[Partition]], subscribers: Mapping[str, Subscriber], members_by_topic: Mapping[str, list[str]]
) -> None:
    """Move partitions in `owned` until members with different subscriptions are as even as possible.

    A partition can move along a chain of members with common topics: each gives one to the next, so only the two ends
    change their numbers. While a chain connects two members whose numbers differ by two or more, one partition moves
    along it. If a search finds no such chain, none of the members that it reached can receive another partition.
    """
    owned_by_topic: dict[str, dict[str, set[Partition]]] = {member: {} for member in owned}
    for member, partitions in owned.items():
        for partition in partitions:
            topic, _ = partition
            owned_by_topic[member].setdefault(topic, set()).add(partition)
    settled_members: set[str] = set()
    fewest_first = [(len(partitions), member) for member, partitions in owned.items()]
    heapq.heapify(fewest_first)
    while fewest_first:
        size, receiver = heapq.heappop(fewest_first)
        is_outdated = size != len(owned[receiver])  # the heap has a newer entry for this member
        if receiver in settled_members or is_outdated:
            continue
        chain, donor = find_donor(receiver, owned, owned_by_topic, subscribers, members_by_topic)
        if donor is None:
            settled_members |= chain.keys()
            continue
        heapq.heappush(fewest_first, (size + 1, receiver))
        heapq.heappush(fewest_first, (len(owned[donor]) - 1, donor))
        # Walk along the chain: each member gives its newest partition of the common topic to the next member.
        while donor != receiver:
            taker, topic = chain[donor]
            partition = max(owned_by_topic[donor][topic], key=subscribers[donor].seniority_key)
            owned_by_topic[donor][topic].discard(partition)
            owned_by_topic[taker].setdefault(topic, set()).add(partition)
            owned[donor].discard(partition)
            owned[taker].add(partition)
            donor = taker


def find_donor(
    receiver: str,
    owned: Mapping[str, set[Partition]],
    owned_by_topic: Mapping[str, Mapping[str, set[Partition]]],
    subscribers: Mapping[str, Subscriber],
    members_by_topic: Mapping[str, list[str]],
) -> tuple[dict[str, tuple[str, str]], str | None]:
    """Search, breadth first, for the nearest member that has at least two partitions more than `receiver`.

    Returns `(chain, donor)`. The donor is None if there is no such member. `chain` maps each member that the search has
    reached to `(taker, topic)`: the member can give a partition of `topic` to `taker`, which is one step closer to
    `receiver`.
    """
    donor_size_min = len(owned[receiver]) + 2
    chain: dict[str, tuple[str, str]] = {receiver: (receiver, "")}  # only marks the receiver as reached
    topics_seen: set[str] = set()
    queue = deque([receiver])
    while queue:
        taker = queue.popleft()
        for topic in sorted(subscribers[taker].topics - topics_seen):
            topics_seen.add(topic)
            for donor in members_by_topic[topic]:
                if donor in chain or not owned_by_topic[donor].get(topic):
                    continue
                chain[donor] = (taker, topic)
                if len(owned[donor]) >= donor_size_min:
                    return chain, donor
                queue.append(donor)
    return chain, None


def assign_by_range(
    subscribers: Mapping[str, Subscriber], partitions: Mapping[str, int], current: Mapping[str, Partitions]
) -> dict[str, Partitions]:
    """Return one contiguous range of each topic for each of its subscribers. `current` is ignored."""
    ordered_members = sorted(subscribers, key=lambda member: rank_static_first(member, subscribers[member].instance_id))
    members_by_topic: dict[str, list[str]] = {}
    for member in ordered_members:
        for topic in subscribers[member].topics:
            members_by_topic.setdefault(topic, []).append(member)
    owned: dict[str, list[Partition]] = {member: [] for member in subscribers}
    for topic, members in members_by_topic.items():
        start = 0
        for member, count in divide_evenly(partitions[topic], members).items():
            owned[member].extend((topic, index) for index in range(start, start + count))
            start += count
    return {member: frozenset(assigned) for member, assigned in owned.items()}


def rank_static_first(member: str, instance_id: str | None) -> tuple[bool, str]:
    """Return a key that sorts static members first, by instance id, which survives a restart; then others by id."""
    if instance_id is None:
        return True, member
    return False, instance_id


ASSIGNORS: dict[str, Assignor] = {"uniform": uniform, "range": assign_by_range}
DEFAULT_ASSIGNOR = "uniform"


def choose_assignor(requested: Iterable[str | None]) -> str:
    """Return the name of the assignor that most members request. In a tie, the first in `ASSIGNORS` wins."""
    votes = dict.fromkeys(ASSIGNORS, 0)
    for name in requested:
        if name in votes:
            votes[name] += 1
    return max(votes, key=lambda name: votes[name])
