"""How many copies acks=all waits for."""

import uuid

from redbroker.engine.metadata.durability import Durability
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.slots import SLOTS
from redbroker.settings.config import Settings


def topic(**configs: str) -> Topic:
    return Topic("t", uuid.uuid4(), 1, {name.replace("_", "."): value for name, value in configs.items()})


def test_acks_all_waits_for_the_master_and_all_replicas():
    assert Durability(Settings(), 2).required_copies(topic(), 0) == 3
    assert Durability(Settings(), 0).required_copies(None, SLOTS - 1) == 1


def test_a_slot_has_the_replicas_of_its_master():
    durability = Durability(Settings(), 1, "cluster")
    assert str(durability) == "2 copies (1 replica by the cluster)"
    durability.set_replicas([(((0, 5), (9, 9)), 2), (((6, 8), (10, SLOTS - 1)), 1)])
    assert [durability.required_copies(topic(), slot) for slot in range(5, 11)] == [3, 2, 2, 2, 3, 2]
    assert str(durability) == "2 to 3 copies (1 to 2 replicas by the cluster)"
    assert (durability.copies_default, durability.replication_factor) == (2, 2)
    durability.set_replicas([(((0, 4), (9, 9)), 2), (((5, 8), (10, SLOTS - 1)), 1)])  # slot 5 has moved
    assert [durability.replicas(slot) for slot in (4, 5, 6)] == [2, 1, 1]


def test_the_setting_replicas_overrides_the_reported_number():
    durability = Durability(Settings(replicas=2), 1)
    assert durability.required_copies(topic(), 7) == 3
    assert durability.replication_factor == 3
    assert str(durability) == "3 copies (2 replicas by the setting replicas)"


def test_the_topic_overrides_the_setting_min_insync_replicas():
    durability = Durability(Settings(min_insync_replicas=2), 2)
    assert durability.required_copies(None, 0) == 2
    assert durability.required_copies(topic(), 0) == 2
    assert durability.required_copies(topic(min_insync_replicas="1"), 0) == 1
    assert str(durability) == "2 copies (min_insync_replicas)"


def test_with_voters_all_copies_in_sync_are_needed_and_never_more_than_there_are():
    durability = Durability(Settings(), 2, "voters")
    durability.use_in_sync_copies(copies_min=2)
    wanted = {"unset": topic(), 1: topic(min_insync_replicas="1"), 3: topic(min_insync_replicas="3")}
    assert {name: durability.required_copies(each, 0) for name, each in wanted.items()} == {"unset": 2, 1: 2, 3: 3}
    assert str(durability) == "2 to 3 copies (all in sync)"
    durability.set_replicas([(((0, SLOTS - 1),), 1)])  # one was removed for good
    assert durability.required_copies(wanted[3], 0) == 2
