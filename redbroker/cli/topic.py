"""`redbroker topic`: creates, shows, changes and deletes topics. It needs no worker."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any

import typer

from redbroker.admin import topics as admin
from redbroker.admin.lookups import find_topic
from redbroker.admin.positions import Position
from redbroker.admin.reports import catalog
from redbroker.base.errors import KafkaError
from redbroker.base.logs import printable
from redbroker.base.types import TopicPartition
from redbroker.cli import copy
from redbroker.cli.completion import topic_names
from redbroker.cli.output import print_json, print_result, show
from redbroker.cli.running import cluster_settings
from redbroker.cli.shared import (
    DryRunOption,
    Format,
    FormatOption,
    StorageOption,
    YesOption,
    confirm,
    in_storage,
    pairs,
    warn,
    warn_of,
    with_cluster,
)
from redbroker.operations.wording import counted, format_size
from redbroker.settings.kafka_configs.types import ConfigSource

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.reports.topics import PartitionState
    from redbroker.engine.metadata.topic import Topic

app = typer.Typer(no_args_is_help=True, help="Create, show, change and delete topics.")

Name = Annotated[str, typer.Argument(metavar="TOPIC", autocompletion=topic_names)]
ConfigOption = Annotated[
    list[str], typer.Option("--config", "-c", metavar="NAME=VALUE", help="A topic config, for example retention.ms=7d.")
]


@app.command()
def create(
    topics: Annotated[list[str], typer.Argument(metavar="TOPIC")],
    partitions: Annotated[int | None, typer.Option("--partitions", "-p", min=1)] = None,
    config: ConfigOption = [],  # noqa: B006  typer copies it
    if_not_exists: Annotated[bool, typer.Option(help="Succeed if the topic exists.")] = False,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    dry_run: DryRunOption = False,
) -> None:
    """Create topics."""
    from redbroker.engine.metadata.topic import check_name

    configs = pairs(config, "--config")
    for name in topics:  # before the first one is created
        check_name(name)

    async def work(cluster: Cluster) -> None:
        for name in topics:
            if if_not_exists and name in cluster.topics():  # this needs no right to create it
                continue
            topic = await admin.create_topic(
                cluster, name, partitions, configs, if_not_exists=if_not_exists, dry_run=dry_run
            )
            if topic is None:
                continue
            verb = "would create" if dry_run else "created"
            count = topic.partitions or None  # the default is hidden from a user who may not see configs
            facts = {"topic": topic.name, "partitions": count, "configs": dict(topic.configs)}
            print_result(output, f"{verb} {name}" + (f" with {counted(count, 'partition')}" if count else ""), facts)

    with_cluster(cluster_settings(storage), work)


def _show_sizes(rows: list[dict[str, Any]], *, tiered: bool) -> None:
    """Replace `bytes` and `bucket_bytes` by sizes for people. The second one is only shown for tiered topics."""
    for row in rows:
        in_redis = format_size(row.pop("bytes"))
        in_bucket = format_size(row.pop("bucket_bytes"))
        row |= {"in_redis": in_redis, "in_bucket": in_bucket} if tiered else {"bytes": in_redis}


async def _memory_of(cluster: Cluster, name: str, output: Format) -> int | str | None:
    try:
        memory = _memory(await cluster.load_report(catalog.TOPIC_PARTITIONS, name), output)
    except KafkaError as error:
        warn(f"the memory of {name} is unknown: {printable(error.message)}")
        return None
    if memory is None:
        warn(f"the memory of {name} is unknown: the user of Redis may not run MEMORY USAGE")
    return memory


def _memory(partitions: list[PartitionState], output: Format) -> int | str | None:
    if any(each["memory"] is None for each in partitions):
        return None if output is Format.JSON else "needs MEMORY USAGE"
    nbytes = sum(each["memory"] or 0 for each in partitions)
    return nbytes if output is Format.JSON else format_size(nbytes)


@app.command("list")
def list_topics(
    sizes: Annotated[bool, typer.Option("--sizes", "-s", help="Show records, bytes and memory, too.")] = False,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """List the topics."""

    async def work(cluster: Cluster) -> list[dict[str, Any]]:
        topics = sorted(cluster.topics().values(), key=lambda topic: topic.name)
        rows: list[dict[str, Any]] = [{"topic": topic.name, "partitions": topic.partitions} for topic in topics]
        if sizes:
            buckets = [await cluster.load_report(catalog.TOPIC_BUCKET_BYTES, topic.name) for topic in topics]
            for row, topic, in_bucket in zip(rows, topics, buckets, strict=True):
                bounds = await admin.bounds_of(cluster, topic)
                row["records"] = sum(await admin.count_readable_records(cluster, topic, bounds))
                row["bytes"] = sum(bound.nbytes for bound in bounds)
                row["bucket_bytes"] = sum(in_bucket or ())
            if output is Format.TEXT:
                _show_sizes(rows, tiered=any(buckets))
            for row in rows:
                row["memory"] = await _memory_of(cluster, row["topic"], output)
        return rows

    settings = cluster_settings(storage)
    nothing = in_storage("no topics yet: redbroker topic create NAME", settings)
    show(with_cluster(settings, work), output, nothing=nothing)


@app.command()
def describe(name: Name, storage: StorageOption = None, output: FormatOption = Format.TEXT) -> None:
    """Show a topic's partitions, their leaders, offsets, sizes and memory in Redis, and the configs set on it."""

    async def work(cluster: Cluster) -> tuple[Topic, list[dict[str, Any]]]:
        topic = await find_topic(cluster, name)
        bounds = await admin.bounds_of(cluster, topic)
        in_bucket = await admin.load_bucket_bytes(cluster, topic)
        records = await admin.count_readable_records(cluster, topic, bounds)
        await cluster.load_report(
            catalog.TOPIC_CONFIGS, name
        )  # raises if the user may see the topic, but not its configs
        states = await cluster.load_report(catalog.TOPIC_PARTITIONS, name)
        rows: list[dict[str, Any]] = [
            {
                "partition": partition,
                "leader": state["leader"],
                "epoch": bound.leader_epoch,
                "start": bound.log_start_offset,
                "end": bound.high_watermark,
                "log_end": bound.log_end_offset,
                "records": records[partition],
                "memory": _memory([state], output),
                "bytes": bound.nbytes,
                "bucket_bytes": in_bucket[partition],
            }
            for partition, (bound, state) in enumerate(zip(bounds, states, strict=False))
        ]
        if output is Format.TEXT:
            _show_sizes(rows, tiered=topic.tiered)
        return topic, rows

    topic, rows = with_cluster(cluster_settings(storage), work)
    if output is Format.JSON:
        print_json({"topic": topic.name, "id": str(topic.id), "configs": dict(topic.configs), "partitions": rows})
        return
    print(f"{topic.name}  id {topic.id}  {counted(topic.partitions, 'partition')}")
    for key, value in sorted(topic.configs.items()):
        print(f"  {key} = {printable(value)}")
    unconfirmed = sum(row["log_end"] - row["end"] for row in rows)
    if not unconfirmed:
        for row in rows:
            del row["log_end"]
    show(rows, output)
    if unconfirmed:
        print(
            f"{counted(unconfirmed, 'record')} from end to log end cannot be read until the replicas have stored them."
        )
    if topic.compacted:
        print("This topic is compacted. It may hold fewer records than shown.")


@app.command()
def delete(
    topics: Annotated[list[str], typer.Argument(metavar="TOPIC", autocompletion=topic_names)],
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Delete topics with all their records."""

    async def look(cluster: Cluster) -> int:
        found = [await find_topic(cluster, name) for name in topics]
        for name in topics:
            await warn_of(cluster, "delete topic", name)
        return sum([await admin.count_all_records(cluster, topic) for topic in found])

    settings = cluster_settings(storage)
    records = with_cluster(settings, look)
    sentence = f"delete {', '.join(topics)} with {counted(records, 'record')}"
    if not confirm(sentence, yes=yes, dry_run=dry_run):
        return

    async def work(cluster: Cluster) -> None:
        for name in topics:
            await admin.delete_topic(cluster, name)
            print_result(output, f"deleted {name}", {"deleted": name})

    with_cluster(settings, work)


app.command("copy")(copy.command)


@app.command("add-partitions")
def add_partitions(
    name: Name,
    to: Annotated[int, typer.Option("--to", min=1, help="The new number of partitions.")],
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    dry_run: DryRunOption = False,
) -> None:
    """Increase the number of partitions. New records of a key may then go to another partition than the old ones."""

    async def work(cluster: Cluster) -> None:
        before = await admin.add_partitions(cluster, name, to, dry_run=dry_run)
        verb = "would grow" if dry_run else "grew"
        print_result(output, f"{verb} {name} from {before} to {to} partitions", {"topic": name, "partitions": to})

    with_cluster(cluster_settings(storage), work)


@app.command()
def config(
    name: Name,
    put: Annotated[list[str], typer.Option("--set", metavar="NAME=VALUE")] = [],  # noqa: B006  typer copies it
    unset: Annotated[list[str], typer.Option("--unset", metavar="NAME", help="Use the default again.")] = [],  # noqa: B006
    every: Annotated[bool, typer.Option("--all", "-a", help="Show defaults, too.")] = False,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    dry_run: DryRunOption = False,
) -> None:
    """Show a topic's configs, or change them with --set and --unset."""
    changes = pairs(put, "--set")
    settings = cluster_settings(storage)

    async def work(cluster: Cluster) -> Sequence[dict[str, Any]]:
        topic = await find_topic(cluster, name)
        if changes or unset:
            topic = await admin.alter_configs(cluster, name, changes, unset, dry_run=True)
            await warn_of(cluster, "configure", name, after=topic)
            topic = topic if dry_run else await admin.alter_configs(cluster, name, changes, unset)
        described = await admin.configs_of(cluster, topic, readable=output is Format.TEXT)
        return [
            {"config": each.name, "value": each.value, "source": each.source.name.lower().replace("_", " ")}
            for each in described
            if every or each.source != ConfigSource.DEFAULT
        ]

    rows = with_cluster(settings, work)
    if dry_run and output is Format.TEXT:
        print("dry run: nothing was changed. The configs would be:")
    show(rows, output, nothing=f"{name} has only default configs; --all shows them")


@app.command()
def trim(
    name: Name,
    before: Annotated[str, typer.Option("--before", metavar="OFFSET|@TIME|end", help="The first offset to keep.")],
    partition: Annotated[list[int], typer.Option("--partition", "-p", help="Default: all.")] = [],  # noqa: B006
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Delete the records before an offset or a time. With `end`, a queue also loses its delayed jobs."""
    position = Position.parse(before)
    settings = cluster_settings(storage)

    async def look(cluster: Cluster) -> tuple[dict[TopicPartition, int], int]:
        topic = await find_topic(cluster, name)
        targets, lost = await admin.plan_trim(cluster, topic, position, partition or range(topic.partitions))
        offsets = {TopicPartition(name, number): to for number, to in targets.items()}
        await warn_of(cluster, "trim", name, offsets, emptied=offsets if position.kind == "end" else ())
        return offsets, sum(lost.values())

    targets, lost = with_cluster(settings, look)
    if not confirm(f"delete {counted(lost, 'record')} of {name}", yes=yes, dry_run=dry_run):
        return

    async def work(cluster: Cluster) -> list[dict[str, Any]]:
        starts = await admin.trim(cluster, targets, emptied=targets if position.kind == "end" else ())
        return [{"partition": at.partition, "start": start} for at, start in starts.items()]

    show(with_cluster(settings, work), output)
