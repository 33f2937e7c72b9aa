"""Requests of operators' tools to a cluster with one node: reassignments, log directories, features and the quorum."""

from collections.abc import Iterable
from typing import Any

from tests.kafka_clients.transactions.producer import error_name, until
from tests.kafka_clients.transactions.stage import Answers, Stage
from tests.support.requests import error_codes
from tests.support.wire_client import WireClient

ABSENT = 77
"""The id of no node, and the number of no partition."""
UPGRADE = 1
SAFE = 2
UNSAFE = 3
BROKER = 4
SET = 0
DELETE = 1
THROTTLES = (
    "leader.replication.throttled.rate",
    "follower.replication.throttled.rate",
    "replica.alter.log.dirs.io.max.bytes.per.second",
)


def partitions(topics: Iterable[Any]) -> str:
    """Return the errors of the partitions, by topic."""
    by_topic = (", ".join(sorted(error_name(each.error_code) for each in topic.partitions)) for topic in topics)
    return "[" + "] [".join(sorted(by_topic)) + "]"


async def reassignments(stage: Stage, node: int, version: int, factor_may_change: bool) -> Answers:
    async def ask(*wanted: list[int] | None, topic: str = stage.topic, index: int = 0) -> str:
        asked = [{"partition_index": index, "replicas": replicas} for replicas in wanted]
        response = await stage.ask(
            "AlterPartitionReassignments",
            version,
            allow_replication_factor_change=factor_may_change,
            topics=[{"name": topic, "partitions": asked}],
        )
        fixed = "" if response.allow_replication_factor_change else ", factor is fixed"
        return f"{error_name(response.error_code)} {partitions(response.responses)}{fixed}"

    return {
        "same replicas": await ask([node]),
        "same replicas, twice": await ask([node], [node]),
        "valid and invalid": await ask([node], [ABSENT]),
        "no partitions": await ask(),
        "no replicas": await ask([]),
        "unknown node": await ask([ABSENT]),
        "negative node": await ask([-1]),
        "one more, unknown": await ask([node, ABSENT]),
        "one node twice": await ask([node, node]),
        "cancel": await ask(None),
        "unknown topic": await ask([node], topic="unknown"),
        "unknown topic, no replicas": await ask([], topic="unknown"),
        "unknown topic, cancel": await ask(None, topic="unknown"),
        "invalid name": await ask([node], topic="no name"),
        "unknown partition": await ask([node], index=ABSENT),
        "negative partition": await ask([node], index=-1),
    }


async def log_dirs(stage: Stage, version: int) -> Answers:
    only = (await stage.ask("DescribeLogDirs", 4, topics=[])).results[0].log_dir

    async def ask(*paths: str, topic: str = stage.topic, indexes: tuple[int, ...] = (0,)) -> str:
        dirs = [{"path": path, "topics": [{"name": topic, "partitions": list(indexes)}]} for path in paths]
        return partitions((await stage.ask("AlterReplicaLogDirs", version, dirs=dirs)).results)

    return {
        "same directory": await ask(only),
        "with a slash at its end": await ask(only + "/"),
        "unknown directory": await ask("/unknown"),
        "relative directory": await ask("any"),
        "no directories": await ask(),
        "no partitions": await ask(only, indexes=()),
        "same, then unknown directory": await ask(only, "/unknown"),
        "unknown, then same directory": await ask("/unknown", only),
        "one partition twice": await ask(only, indexes=(0, 0)),
        "known and unknown partitions": await ask(only, indexes=(1, ABSENT, -1)),
        "unknown topic": await ask(only, topic="unknown"),
        "unknown topic and directory": await ask("/unknown", topic="unknown"),
        "invalid name": await ask(only, topic="no name"),
        "name of 213 characters": await ask("/unknown", topic="x" * 213),
        "name of 214 characters": await ask("/unknown", topic="x" * 214),
    }


async def features(stage: Stage, version: int) -> Answers:
    async def ask(*updates: tuple[str, int], kind: int = UPGRADE, validate_only: bool = False) -> str:
        asked = [
            {"feature": name, "max_version_level": level, "upgrade_type": kind, "allow_downgrade": kind != UPGRADE}
            for name, level in updates
        ]
        response = await stage.ask("UpdateFeatures", version, feature_updates=asked, validate_only=validate_only)
        results = sorted(f"{each.feature} {error_name(each.error_code)}" for each in response.results)
        return f"{error_name(response.error_code)} [{', '.join(results)}]"

    same = ("group.version", 1)
    high = ("group.version", 2)
    answers = {
        "no updates": await ask(),
        "same level": await ask(same),
        "same level, as a downgrade": await ask(same, kind=SAFE),
        "same levels": await ask(same, ("share.version", 2), ("transaction.version", 2)),
        "unsupported level": await ask(high),
        "negative level": await ask(("group.version", -1), kind=SAFE),
        "lower level, as an upgrade": await ask(("transaction.version", 1)),
        "valid and invalid": await ask(same, ("share.version", 3)),
        "same, then unsupported level": await ask(same, high),
        "unsupported, then same level": await ask(high, same),
        "unknown feature": await ask(("unknown", 1)),
        "disable an unknown feature": await ask(("unknown", 0), kind=SAFE),
        "empty name": await ask(("", 1)),
    }
    if version >= 1:  # only validated, so that Kafka keeps its levels
        answers |= {
            "type 0": await ask(same, kind=0),
            "type 4": await ask(same, kind=4),
            "validate the same level": await ask(same, kind=UNSAFE, validate_only=True),
            "validate an unsupported level": await ask(high, validate_only=True),
            "validate a downgrade": await ask(("transaction.version", 1), kind=SAFE, validate_only=True),
            "validate to disable": await ask(("group.version", 0), kind=UNSAFE, validate_only=True),
        }
    return answers


async def quorum(stage: Stage, version: int) -> Answers:
    async def ask(*topics: tuple[str, list[int]]) -> str:
        asked = [
            {"topic_name": name, "partitions": [{"partition_index": each} for each in indexes]}
            for name, indexes in topics
        ]
        response = await stage.ask("DescribeQuorum", version, topics=asked)
        answer = f"{error_name(response.error_code)} {partitions(response.topics)}"
        if any(error_codes(response)) or not response.topics or not response.topics[0].partitions:
            return answer
        found = response.topics[0].partitions[0]
        [voter] = found.current_voters
        facts = {
            "the only voter leads": voter.replica_id == found.leader_id >= 0 <= found.leader_epoch,
            "has offsets": voter.log_end_offset >= found.high_watermark > 0,
            "has caught up": voter.last_caught_up_timestamp > 0,
            "has an address": [node.node_id for node in response.nodes if node.listeners] == [found.leader_id],
        }
        return ", ".join([answer, *(fact for fact, holds in facts.items() if holds)])

    name = "__cluster_metadata"
    return {
        "the metadata": await ask((name, [0])),
        "another partition": await ask((name, [1])),
        "the partition twice": await ask((name, [0, 0])),
        "no partitions": await ask((name, [])),
        "another topic": await ask((stage.topic, [0])),
        "two topics": await ask((name, [0]), (stage.topic, [0])),
        "no topics": await ask(),
    }


async def throttles(stage: Stage, node: int) -> Answers:
    resource = {"resource_type": BROKER, "resource_name": str(node)}

    async def change(name: str, value: str | None) -> str:
        config = {"name": name, "config_operation": DELETE if value is None else SET, "value": value}
        response = await stage.ask("IncrementalAlterConfigs", 1, resources=[resource | {"configs": [config]}])
        return error_name(response.responses[0].error_code)

    async def set_values() -> list[str]:
        response = await stage.ask("DescribeConfigs", 4, resources=[resource | {"configuration_keys": list(THROTTLES)}])
        return [f"{each.value} from source {each.config_source}" for each in response.results[0].configs if each.value]

    async def none_is_set() -> bool:
        return not await set_values()

    answers = {}
    for name in THROTTLES:
        answers |= {f"{name}={value}": await change(name, value) for value in ("fast", "-1", "1000")}
        answers[f"{name}, then"] = ", ".join(await until(set_values))
        answers[f"{name}, delete"] = await change(name, None)
        await until(none_is_set)
    return answers


async def record(client: WireClient) -> dict[str, Answers]:
    """Play all scenes. Return the answers by scene and cell."""
    try:
        stage = Stage(client)
        await stage.new_topic(stage.topic)
        [node] = [each.node_id for each in (await stage.ask("Metadata", 12, topics=[])).brokers]
        return {
            "AlterPartitionReassignments v0": await reassignments(stage, node, 0, True),
            "AlterPartitionReassignments v1": await reassignments(stage, node, 1, False),
            **{f"AlterReplicaLogDirs v{version}": await log_dirs(stage, version) for version in (1, 2)},
            **{f"UpdateFeatures v{version}": await features(stage, version) for version in range(3)},
            **{f"DescribeQuorum v{version}": await quorum(stage, version) for version in range(3)},
            "throttles": await throttles(stage, node),
        }
    finally:
        client.close()
