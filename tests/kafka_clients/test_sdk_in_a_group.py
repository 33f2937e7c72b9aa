"""Consumers and apps of the SDK in a group: alone, with members of confluent-kafka, and with kills."""

import pytest

from tests.kafka_clients.conftest import Cluster
from tests.kafka_clients.groups import a_scene, members_come_and_go
from tests.support.repetitions import in_long
from tests.system.test_coordinator import impatient_workers

pytestmark = pytest.mark.slow


CLASSIC = "classic"
CONSUMER = "consumer"


@pytest.mark.parametrize("each_storage", ["embedded", "cluster of 3 + 3"], indirect=True)
@pytest.mark.long
def test_sdk_members_join_leave_are_killed_and_return(group_cluster: Cluster, topic: str) -> None:
    members_come_and_go(group_cluster, "sdk", topic)


@pytest.mark.parametrize("protocol", [CONSUMER, *in_long(CLASSIC)])
def test_sdk_and_confluent_kafka_members_share_a_group_and_survive_kills(
    consumer_cluster: Cluster, topic: str, protocol: str
) -> None:
    with a_scene(consumer_cluster, "confluent-kafka", topic, protocol=protocol, session_timeout_ms=6_000) as scene:
        theirs = scene.join()
        scene.settled(theirs)
        ours = scene.join(client="sdk")
        killed = scene.join(client="sdk")
        scene.settled(theirs, ours, killed)
        killed.kill()
        scene.settled(theirs, ours)
        back = scene.join(client="sdk")
        scene.settled(theirs, ours, back)
        theirs.leave()
        scene.settled(ours, back)
        scene.finish(ours, back)


@pytest.mark.parametrize("protocol", [CLASSIC, *in_long(CONSUMER)])
def test_confluent_kafka_members_process_the_records_of_a_killed_app(
    consumer_cluster: Cluster, topic: str, protocol: str
) -> None:
    with a_scene(consumer_cluster, "confluent-kafka", topic, protocol=protocol, session_timeout_ms=6_000) as scene:
        # so slow that many records are open
        theirs = scene.join()
        app = scene.join(client="sdk-app", handler_s=0.2)
        scene.settled(theirs, app)
        scene.wait(lambda: len(app.records) > 50, "the app handles records")
        app.kill()
        scene.settled(theirs)
        back = scene.join(client="sdk-app")
        scene.settled(theirs, back)
        theirs.leave()
        scene.settled(back)
        scene.finish(back)


@pytest.mark.parametrize("protocol", [CLASSIC, CONSUMER])
@pytest.mark.long
def test_a_mixed_group_survives_the_kill_of_a_worker(
    monkeypatch: pytest.MonkeyPatch, topic: str, protocol: str
) -> None:
    with (
        impatient_workers(monkeypatch) as (cluster, workers),
        a_scene(cluster, "confluent-kafka", topic, protocol=protocol, session_timeout_ms=6_000) as scene,
    ):
        theirs = scene.join()
        ours = scene.join(client="sdk")
        scene.settled(theirs, ours)
        scene.wait_for_commits()
        workers[0].kill()
        another = scene.join(client="sdk")
        scene.settled(theirs, ours, another)
        ours.kill()
        scene.settled(theirs, another)
        scene.finish(theirs, another)
