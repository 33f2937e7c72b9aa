"""An application with a streams group. It plays a story: steps such as `a joins rack=r` or `describe`.

A step names a method of `Application`, or a member and a method of `Member`. The other words are the arguments.
"""

import itertools
import re
from functools import partial
from typing import Any

from tests.kafka_clients.streams_groups import shown
from tests.kafka_clients.streams_groups.shown import ROLES
from tests.kafka_clients.streams_groups.topologies import subtopologies
from tests.kafka_clients.transactions.producer import PASSING, create_topic, error_name, until
from tests.kafka_clients.transactions.stage import Answers, Stage
from tests.support.requests import error_codes

SHARED = {"one": 1, "two": 2, "three": 3, "six": 6}
"""Topics that exist for all stories, with their partitions. Other names belong to one story."""
TOPIC = 2
GROUP = 32
OWN_SOURCE = {TOPIC: 1, GROUP: 8}
"""The source of the configs that were set for a resource."""
NO_TASKS: dict[str, Any] = {role: [] for role in ROLES}


class Application:
    """A group and its topics."""

    def __init__(self, stage: Stage, topology: str = "six") -> None:
        self.stage = stage
        self.ask = stage.ask
        self.topology = topology
        self.group = stage.name("group")
        self.members: dict[str, Member] = {}
        self._marks = itertools.count(1)

    async def play(self, steps: list[str]) -> Answers:
        """Return the answer of each step that has one."""
        answers = {}
        for number, step in enumerate(steps, 1):
            first, *words = step.split()
            method = getattr(self.member(first), words.pop(0)) if len(first) == 1 else getattr(self, first)
            options = dict(word.split("=", 1) for word in words if "=" in word)
            try:
                answer = await method(*(word for word in words if "=" not in word), **options)
            except AssertionError as error:
                answer = f"no answer: {error}"
            if answer:
                answers[f"{number} {step}"] = self.short(answer)
        return answers

    def member(self, name: str) -> Member:
        """Return the member with this id."""
        return self.members.setdefault(name, Member(self, name))

    def topic(self, short: str) -> str:
        """Return the real name of a topic."""
        if short.startswith("__"):
            return short
        return f"{self.stage.topic if short in SHARED else self.group}-{short}"

    def short(self, text: str) -> str:
        """Return the text with the names of the story."""
        return re.sub(f"({self.group}|{self.stage.topic})-", "", text).replace(self.group, "group")

    # --- steps with the group

    async def set(self, **configs: str) -> None:
        """Set group configs. Their names are without `streams.`."""
        await self._configure(self.group, {f"streams.{name}": value for name, value in configs.items()})
        await self._published()

    async def describe(self, *fields: str, version: str = "1", **flags: str) -> str:
        """Return the state, or these fields of the group or of each member."""
        found = await self.described(int(version), **dict.fromkeys(flags, True))
        if not fields:
            return shown.group(found)
        if fields == ("all",):
            return shown.whole(found)
        if hasattr(found, fields[0]):
            return ", ".join(shown.whole(getattr(found, field)) for field in fields)
        members = sorted(found.members, key=lambda each: each.member_id)
        return "; ".join(
            f"{each.member_id}: {', '.join(shown.whole(getattr(each, field)) for field in fields)}" for each in members
        )

    async def described(self, version: int = 1, **flags: bool) -> Any:
        """Return the group of StreamsGroupDescribe."""
        return (await self.ask("StreamsGroupDescribe", version, group_ids=[self.group], **flags)).groups[0]

    async def listed(self, states: str = "", types: str = "") -> str:
        """Return the group in ListGroups."""
        response = await self.ask("ListGroups", 5, states_filter=states.split(), types_filter=types.split())
        found = [each for each in response.groups if each.group_id == self.group]
        return "".join(f"{each.group_type} {each.protocol_type} {each.group_state}" for each in found) or "none"

    async def settle(self) -> str:
        """Send heartbeats of all members until the group is stable. Return its state."""

        async def stable() -> bool:
            for member in self.members.values():
                if member.epoch > 0:
                    await member.beats()
            return bool((await self.described()).group_state == "Stable")

        await until(stable)
        return await self.describe()

    async def without(self, member: str) -> str:
        """Wait until the group has removed a member. Return its state."""

        async def removed() -> bool:
            return all(each.member_id != member for each in (await self.described()).members)

        await until(removed, 0.1)
        return await self.describe()

    async def dissolve(self) -> str:
        """Delete the group."""
        return _errors(await self.ask("DeleteGroups", 2, groups_names=[self.group]))

    async def forget(self, topic: str) -> str:
        """Delete the offset of partition 0."""
        topics = [{"name": self.topic(topic), "partitions": [{"partition_index": 0}]}]
        return _errors(await self.ask("OffsetDelete", 0, group_id=self.group, topics=topics))

    async def offsets(self, **member: Any) -> str:
        """Return how many partitions have an offset."""
        asked = {"group_id": self.group, "topics": None, "member_id": None, "member_epoch": -1} | member
        found = (await self.ask("OffsetFetch", 9, groups=[asked])).groups[0]
        return _errors(found) if found.error_code else f"{sum(len(each.partitions) for each in found.topics)} offsets"

    # --- steps with topics

    async def create(self, topic: str, partitions: str) -> None:
        """Create a topic."""
        await create_topic(self.stage.client, self.topic(topic), int(partitions))
        await self._published()

    async def grow(self, topic: str, partitions: str) -> None:
        """Increase the number of partitions."""
        topics = [{"name": self.topic(topic), "count": int(partitions), "assignments": None}]
        assert _errors(await self.ask("CreatePartitions", 3, topics=topics, timeout_ms=10_000)) == "NONE"
        await self._has(topic, int(partitions))

    async def delete(self, topic: str) -> None:
        """Delete a topic."""
        assert _errors(await self.ask("DeleteTopics", 5, topic_names=[self.topic(topic)], timeout_ms=10_000)) == "NONE"
        await self._has(topic, 0)

    async def created(self, *topics: str) -> str:
        """Wait until the topics exist. Return their partitions and their own configs."""
        found = []
        for topic in topics:
            partitions = await until(partial(self._partitions, topic))
            configs = await self._configs(TOPIC, self.topic(topic))
            found.append(" ".join([f"{topic}: {partitions}", *(f"{key}={configs[key]}" for key in sorted(configs))]))
        await self._published()
        return ", ".join(found)

    async def exists(self, topic: str) -> str:
        """Return whether a topic exists."""
        return "yes" if await self._partitions(topic) else "no"

    async def metadata(self, topic: str) -> Any:
        """Return a topic of Metadata."""
        response = await self.ask("Metadata", 12, topics=[{"name": self.topic(topic)}], allow_auto_topic_creation=False)
        return response.topics[0]

    async def _partitions(self, topic: str) -> int:
        return len((await self.metadata(topic)).partitions)

    async def _has(self, topic: str, partitions: int) -> None:
        async def ask() -> bool:
            return await self._partitions(topic) == partitions

        await until(ask)
        await self._published()

    async def _configs(self, kind: int, name: str) -> dict[str, str]:
        resource = {"resource_type": kind, "resource_name": name, "configuration_keys": None}
        found = (await self.ask("DescribeConfigs", 4, resources=[resource])).results[0]
        return {each.name: each.value for each in found.configs if each.config_source == OWN_SOURCE[kind]}

    async def _configure(self, group: str, configs: dict[str, str]) -> None:
        changes = [{"name": name, "config_operation": 0, "value": value} for name, value in configs.items()]
        resource = {"resource_type": GROUP, "resource_name": group, "configs": changes}
        response = await self.ask("IncrementalAlterConfigs", 1, resources=[resource])
        assert _errors(response) == "NONE", response

        async def visible() -> bool:
            return configs.items() <= (await self._configs(GROUP, group)).items()

        await until(visible)

    async def _published(self) -> None:
        """Wait until Kafka's coordinator knows what clients can see. It does when they can see a later change."""
        await self._configure(f"{self.group}-mark", {"streams.initial.rebalance.delay.ms": str(next(self._marks))})


class Member:
    """A member of a streams group. It reports the tasks of the last response as its own."""

    def __init__(self, application: Application, name: str) -> None:
        self.application = application
        self.id = name
        self.epoch = 0
        self.endpoint_epoch = 0
        self.instance: str | None = None
        self.tasks = NO_TASKS
        self.earlier_tasks = NO_TASKS
        self.response: Any = None

    async def joins(self, *flags: str, topology: str = "", topology_epoch: str = "0", **options: str) -> str:
        """Join. In `topology`, `_` is a space."""
        self.instance = options.get("instance")
        self.endpoint_epoch = 0
        self.tasks = NO_TASKS
        fields = self.first_fields(topology.replace("_", " "), int(topology_epoch))
        return await self._step(fields, flags, options)

    def first_fields(self, topology: str = "", epoch: int = 0) -> dict[str, Any]:
        """Return the fields with which the member joins."""
        parts = subtopologies(topology or self.application.topology, self.application.topic)
        return NO_TASKS | {
            "member_epoch": 0,
            "rebalance_timeout_ms": 300_000,
            "process_id": self.id,
            "client_tags": [],
            "topology": {"epoch": epoch, "subtopologies": parts},
        }

    async def beats(self, *flags: str, **options: str) -> str:
        """Send a heartbeat with the assigned tasks."""
        return await self._step(self.tasks, flags, options)

    async def keeps(self, *flags: str, **options: str) -> str:
        """Send a heartbeat with the tasks from before the last change."""
        return await self._step(self.earlier_tasks, flags, options)

    async def idles(self, *flags: str, **options: str) -> str:
        """Send a heartbeat without tasks, which means that they are unchanged."""
        return await self._step({}, flags, options)

    async def leaves(self, *flags: str, **options: str) -> str:
        """Leave the group."""
        return await self._step({"member_epoch": -1}, flags, options)

    async def pauses(self, *flags: str, **options: str) -> str:
        """Leave as a static member that will return."""
        return await self._step({"member_epoch": -2}, flags, options)

    async def reads(self, *words: str) -> str:
        """Send heartbeats until the status contains these words, such as the name of a topic."""

        async def reported() -> str:
            answer = await self.beats()
            details = self.application.short(" ".join(each.status_detail for each in self.response.status or ()))
            return answer if all(word in details.lower() for word in words) else ""

        return str(await until(reported, 0.1))

    async def commits(self, topic: str, *flags: str, epoch: str = "+0", version: str = "", instance: str = "") -> str:
        """Commit an offset for partition 0, or for one of the tasks that are `own` or `revoked`."""
        application = self.application
        own, earlier = (_active(each) for each in (self.tasks, self.earlier_tasks))
        choices = {"own": own, "revoked": earlier - own}
        wanted = [choices[flag] for flag in flags if flag in choices] or [{0}]
        if not all(wanted):
            return "has no such task"
        numbers = map(min, wanted)
        parts = [{"partition_index": each, "committed_offset": 5, "committed_metadata": ""} for each in numbers]
        named = {"name": application.topic(topic), "topic_id": (await application.metadata(topic)).topic_id}
        fields = {
            "group_id": application.group,
            "member_id": "" if "anonymous" in flags else self.id,
            "generation_id_or_member_epoch": -1 if epoch == "none" else self.epoch + int(epoch),
            "group_instance_id": instance or None,
            "topics": [named | {"partitions": parts}],
        }
        producer = application.stage.producer(2)
        if "transaction" in flags:
            await producer.init()
            fields |= {"transactional_id": producer.name, "producer_id": producer.id, "producer_epoch": producer.epoch}
        api = ("TxnOffsetCommit", int(version or 5)) if "transaction" in flags else ("OffsetCommit", int(version or 9))

        async def send() -> list[int]:
            codes = [each.error_code for each in (await application.ask(*api, **fields)).topics[0].partitions]
            return [] if PASSING.intersection(codes) else codes

        codes = await until(send)
        if "transaction" in flags and not any(codes):
            await producer.end(True)
        return " ".join(map(error_name, codes))

    async def fetches(self, epoch: str = "+0") -> str:
        """Fetch offsets as a member."""
        return await self.application.offsets(
            member_id=self.id, member_epoch=-1 if epoch == "none" else self.epoch + int(epoch)
        )

    async def send(self, version: int = 1, **fields: Any) -> Any:
        """Send a heartbeat, and return the response."""
        named = {
            "group_id": self.application.group,
            "member_id": self.id,
            "member_epoch": self.epoch,
            "instance_id": self.instance,
            "endpoint_information_epoch": self.endpoint_epoch,
        }

        async def ask() -> Any:
            response = await self.application.ask("StreamsGroupHeartbeat", version, **(named | fields))
            return response.error_code not in PASSING and response

        return await until(ask)

    async def _step(self, fields: dict[str, Any], flags: tuple[str, ...], options: dict[str, str]) -> str:
        """Send a heartbeat. Flags: `shutdown`, `lost` for a response that does not arrive, `all` for all its fields."""
        fields = fields | {"shutdown_application": "shutdown" in flags}
        for name, value in options.items():
            fields |= self._option(name, value)
        self.response = response = await self.send(**fields)
        if not response.error_code and "lost" not in flags:
            self.epoch = response.member_epoch
            self.endpoint_epoch = response.endpoint_information_epoch
            if response.active_tasks is not None:
                self.earlier_tasks = self.tasks
                self.tasks = {role: [_task_ids(each) for each in getattr(response, role)] for role in ROLES}
        return shown.whole(response) if "all" in flags else shown.heartbeat(response)

    def _option(self, name: str, value: str) -> dict[str, Any]:
        """Return the fields for an option of a step."""
        pairs = [each.split(":") for each in value.split(",") if each]
        match name:
            case "epoch":
                return {"member_epoch": self.epoch + int(value)}
            case "instance" | "process" | "rack":
                return {f"{name}_id": value or None}
            case "port":
                return {"user_endpoint": {"host": "localhost", "port": int(value)}}
            case "tags":
                return {"client_tags": [{"key": key, "value": tag} for key, tag in pairs]}
            case "task_offsets" | "task_end_offsets":
                return {name: [{"subtopology_id": "0", "partition": int(at), "offset": int(to)} for at, to in pairs]}
            case "active_tasks" | "standby_tasks" | "warmup_tasks":
                numbers = {part: [*map(int, at.split("+"))] for part, at in pairs}
                return {name: [{"subtopology_id": part, "partitions": at} for part, at in numbers.items()]}
        return {name: int(value)}


def _task_ids(tasks: Any) -> dict[str, Any]:
    return {"subtopology_id": tasks.subtopology_id, "partitions": list(tasks.partitions)}


def _active(tasks: dict[str, Any]) -> set[int]:
    return {number for each in tasks["active_tasks"] for number in each["partitions"]}


def _errors(response: Any) -> str:
    return " ".join(map(error_name, error_codes(response))) or "NONE"
