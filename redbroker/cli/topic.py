"""`redbroker topic`: creates, shows, changes and deletes topics. It needs no worker."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any

import typer

from redbroker.cli import copy
from redbroker.cli.completion import topic_names
from redbroker.cli.output import print_json, print_result, show
from redbroker.cli.running import settings_for
from redbroker.cli.shared import (
    DryRunOption,
    Format,
    FormatOption,
    StorageOption,
    YesOption,
    confirm,
    in_storage,
    pairs,
    with_engine,
)
from redbroker.kafka_configs.types import ConfigSource
from redbroker.kafka_configs.values import check_topic_config, without_units
from redbroker.logs import printable
from redbroker.operations.lookups import topic_named
from redbroker.operations.positions import Position
from redbroker.operations.topics import (
    bounds_of,
    bucket_bytes,
    configs_of,
    deletion_warnings,
    grow,
    readable_configs,
    record_counts,
    records_in,
)
from redbroker.operations.wording import counted, size

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.cluster.topic import Topic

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
    from redbroker.engine.cluster.topic import check_name

    configs = without_units(pairs(config, "--config"))
    for name in topics:  # before the first one is created
        check_name(name)

    async def work(engine: Engine) -> None:
        for name in topics:
            if if_not_exists and engine.topics.get(name):
                continue
            topic = await engine.topics.create(name, partitions, configs, validate_only=dry_run)
            verb = "would create" if dry_run else "created"
            facts = {"topic": topic.name, "partitions": topic.partitions, "configs": dict(topic.configs)}
            print_result(output, f"{verb} {topic.name} with {counted(topic.partitions, 'partition')}", facts)

    with_engine(settings_for(storage), work)


def _show_sizes(rows: list[dict[str, Any]], *, tiered: bool) -> None:
    """Replace `bytes` and `bucket_bytes` by sizes for people. The second one is only shown for tiered topics."""
    for row in rows:
        in_redis, in_bucket = size(row.pop("bytes")), size(row.pop("bucket_bytes"))
        row |= {"in_redis": in_redis, "in_bucket": in_bucket} if tiered else {"bytes": in_redis}


@app.command("list")
def list_topics(
    sizes: Annotated[bool, typer.Option("--sizes", "-s", help="Show records and bytes, too.")] = False,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """List the topics."""

    async def work(engine: Engine) -> list[dict[str, Any]]:
        topics = sorted(engine.topics.all().values(), key=lambda topic: topic.name)
        rows: list[dict[str, Any]] = [{"topic": topic.name, "partitions": topic.partitions} for topic in topics]
        if sizes:
            for row, topic in zip(rows, topics, strict=True):
                bounds = await bounds_of(engine, topic)
                nbytes = sum(bound.nbytes for bound in bounds)
                row["records"] = sum(await record_counts(engine, topic, bounds))
                row["bytes"], row["bucket_bytes"] = nbytes, sum(await bucket_bytes(engine, topic))
            if output is Format.TEXT:
                _show_sizes(rows, tiered=any(topic.tiered for topic in topics))
        return rows

    settings = settings_for(storage)
    nothing = in_storage("no topics yet: redbroker topic create NAME", settings)
    show(with_engine(settings, work), output, nothing=nothing)


@app.command()
def describe(name: Name, storage: StorageOption = None, output: FormatOption = Format.TEXT) -> None:
    """Show a topic's partitions, their leaders, offsets, sizes and memory in Redis, and the configs set on it."""

    async def work(engine: Engine) -> tuple[Topic, list[dict[str, Any]]]:
        topic = topic_named(engine, name)
        bounds, in_bucket = await bounds_of(engine, topic), await bucket_bytes(engine, topic)
        records = await record_counts(engine, topic, bounds)
        memory = await engine.log.memory(topic)
        alive = bool(engine.workers.live())
        rows: list[dict[str, Any]] = [
            {
                "partition": partition,
                "leader": engine.workers.leader(topic.name, partition).node_id if alive else None,
                "epoch": bound.leader_epoch,
                "start": bound.log_start_offset,
                "end": bound.high_watermark,
                "log_end": bound.log_end_offset,
                "records": records[partition],
                "memory": memory[partition] if output is Format.JSON else size(memory[partition]),
                "bytes": bound.nbytes,
                "bucket_bytes": in_bucket[partition],
            }
            for partition, bound in enumerate(bounds)
        ]
        if output is Format.TEXT:
            _show_sizes(rows, tiered=topic.tiered)
        return topic, rows

    topic, rows = with_engine(settings_for(storage), work)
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

    async def look(engine: Engine) -> int:
        for name in topics:
            for warning in await deletion_warnings(engine, name):
                print(f"warning: {printable(warning)}", file=sys.stderr)
        return sum([await records_in(engine, topic_named(engine, name)) for name in topics])

    settings = settings_for(storage)
    records = with_engine(settings, look)
    sentence = f"delete {', '.join(topics)} with {counted(records, 'record')}"
    if not confirm(sentence, yes=yes, dry_run=dry_run):
        return

    async def work(engine: Engine) -> None:
        for name in topics:
            await engine.topics.delete(name)
            print_result(output, f"deleted {name}", {"deleted": name})

    with_engine(settings, work)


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

    async def work(engine: Engine) -> None:
        before, after = await grow(engine, name, to, dry_run=dry_run)
        verb = "would grow" if dry_run else "grew"
        print_result(output, f"{verb} {name} from {before} to {after} partitions", {"topic": name, "partitions": to})

    with_engine(settings_for(storage), work)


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
    changes = without_units(pairs(put, "--set"))
    settings = settings_for(storage)

    async def work(engine: Engine) -> Sequence[dict[str, Any]]:
        topic = topic_named(engine, name)
        for each in unset:
            check_topic_config(each)
        if changes or unset:
            topic = await engine.topics.configure(name, changes, unset, validate_only=dry_run)
        described = (readable_configs if output is Format.TEXT else configs_of)(engine, topic)
        return [
            {"config": each.name, "value": each.value, "source": each.source.name.lower().replace("_", " ")}
            for each in described
            if every or each.source != ConfigSource.DEFAULT
        ]

    rows = with_engine(settings, work)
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
    """Delete the records before an offset or a time."""
    from redbroker.operations import topics

    position = Position.parse(before)
    settings = settings_for(storage)

    async def look(engine: Engine) -> tuple[dict[int, int], int]:
        topic = topic_named(engine, name)
        targets, lost = await topics.plan_trim(engine, topic, position, partition or range(topic.partitions))
        return targets, sum(lost.values())

    targets, lost = with_engine(settings, look)
    if not confirm(f"delete {counted(lost, 'record')} of {name}", yes=yes, dry_run=dry_run):
        return

    async def work(engine: Engine) -> list[dict[str, Any]]:
        starts = await topics.trim(engine, topic_named(engine, name), targets)
        return [{"partition": index, "start": start} for index, start in starts.items()]

    show(with_engine(settings, work), output)
