"""`redbroker topic`: creates, shows, changes and deletes topics. It needs no worker."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any

import typer

from redbroker.admin import topics as admin
from redbroker.admin.lookups import find_topic
from redbroker.admin.moments import format_time
from redbroker.admin.positions import Position
from redbroker.admin.reports import catalog
from redbroker.admin.wording import format_size
from redbroker.base.errors import KafkaError
from redbroker.base.logs import escape_controls
from redbroker.base.units import AtMost, format_count
from redbroker.cli import copy, erase, topic_delayed
from redbroker.cli.completion import complete_topics
from redbroker.cli.folding import FoldOption, describe_folded, should_fold
from redbroker.cli.output import print_json, print_result, print_rows
from redbroker.cli.running import load_cluster_settings
from redbroker.cli.shared import (
    DryRunOption,
    Format,
    FormatOption,
    StorageOption,
    YesOption,
    add_storage_name,
    confirm,
    confirm_losses,
    parse_pairs,
    print_warnings,
    run_with_cluster,
    warn,
)
from redbroker.settings.kafka_configs.types import ConfigSource

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.reports.topics import PartitionState
    from redbroker.engine.metadata.topic import Topic

app = typer.Typer(no_args_is_help=True, help="Create, show, change and delete topics.")

Name = Annotated[str, typer.Argument(metavar="TOPIC", autocompletion=complete_topics)]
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

    configs = parse_pairs(config, "--config")
    for name in topics:  # check all names before the first topic is created
        check_name(name)

    async def create_topics(cluster: Cluster) -> None:
        new_names = topics
        if if_not_exists:
            # Skip an existing topic without a request, for which the user would need the permission to create it.
            new_names = [name for name in topics if name not in cluster.get_topics()]
        await admin.require_creatable(cluster, new_names)
        for name in new_names:
            topic = await admin.create_topic(
                cluster, name, partitions, configs, if_not_exists=if_not_exists, dry_run=dry_run
            )
            if topic is None:  # it exists already
                continue
            verb = "would create" if dry_run else "created"
            # 0 means unknown: a user who may not see configs does not learn the default number of partitions.
            partition_count = topic.partitions or None
            result = {"topic": topic.name, "partitions": partition_count, "configs": dict(topic.configs)}
            sentence = f"{verb} {name}"
            if partition_count:
                sentence += f" with {format_count(partition_count, 'partition')}"
            print_result(output, sentence, result)

    run_with_cluster(load_cluster_settings(storage), create_topics)


def _format_sizes(rows: list[dict[str, Any]], *, tiered: bool) -> None:
    """Replace the numbers `bytes` and `bucket_bytes` in each row by formatted sizes, in place.

    With `tiered`, they become the columns `in_redis` and `in_bucket`. Otherwise, only `bytes` remains.
    """
    for row in rows:
        in_redis = format_size(row.pop("bytes"))
        in_bucket = format_size(row.pop("bucket_bytes"))
        if tiered:
            row["in_redis"] = in_redis
            row["in_bucket"] = in_bucket
        else:
            row["bytes"] = in_redis


def _format_delayed_events(rows: list[dict[str, Any]]) -> None:
    """Replace `delayed_events` in each row by the columns that have something to show, in place."""
    summaries = [row.pop("delayed_events") or {} for row in rows]
    if any(summary.get("undecided") for summary in summaries):
        for row, summary in zip(rows, summaries, strict=True):
            row["undecided_events"] = summary.get("undecided")
    if not any(summary.get("count") for summary in summaries):
        return
    has_overdue = any(summary.get("overdue") for summary in summaries)
    for row, summary in zip(rows, summaries, strict=True):
        row["delayed_events"] = summary.get("count")
        if has_overdue:
            row["overdue"] = summary.get("overdue")
        row["next_due"] = format_time(summary["next_due_ms"]) if summary.get("count") else None


async def _add_sizes(cluster: Cluster, topics: list[Topic], rows: list[dict[str, Any]], output: Format) -> None:
    """Add the number of records, the bytes in Redis and in the bucket, and the memory to the row of each topic."""
    bucket_reports = []  # for each topic, the bytes of its partitions, or None if it is not tiered
    for topic in topics:
        bucket_report = await cluster.load_report(catalog.TOPIC_BUCKET_BYTES, topic.name)
        bucket_reports.append(bucket_report)
    for row, topic, bucket_bytes in zip(rows, topics, bucket_reports, strict=True):
        bounds = await admin.load_all_bounds(cluster, topic)
        row["records"] = sum(await admin.count_readable_records(cluster, topic, bounds))
        row["bytes"] = sum(bound.nbytes for bound in bounds)
        row["bucket_bytes"] = sum(bucket_bytes or ())
    if output is Format.TEXT:
        _format_sizes(rows, tiered=any(bucket_reports))
    for row in rows:
        row["memory"] = await _load_memory(cluster, row["topic"], output)


async def _load_memory(cluster: Cluster, name: str, output: Format) -> int | str | None:
    """Return how much memory of Redis a topic uses: a number of bytes for JSON output, else a formatted string.

    When this returns None, the size is unknown, and it has printed a warning with the reason.
    """
    try:
        partitions = await cluster.load_report(catalog.TOPIC_PARTITIONS, name)
    except KafkaError as error:
        warn(f"the memory of {name} is unknown: {escape_controls(error.message)}")
        return None
    memory = _sum_memory(partitions, output)
    if memory is None:
        warn(f"the memory of {name} is unknown: the user of Redis may not run MEMORY USAGE")
    return memory


def _sum_memory(partitions: list[PartitionState], output: Format) -> int | str | None:
    """Add up the memory of partitions: in bytes for JSON, else formatted.

    If Redis did not measure one of them, return None for JSON, and else a hint.
    """
    if any(partition["memory"] is None for partition in partitions):
        return None if output is Format.JSON else "needs MEMORY USAGE"
    nbytes = sum(partition["memory"] or 0 for partition in partitions)
    return nbytes if output is Format.JSON else format_size(nbytes)


async def _fold_retry_topics(cluster: Cluster, rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the rows without those of retry topics. The row of their original topic names their groups instead.

    If the groups cannot be read, as on Apache Kafka, no topic is known to be a retry topic, and all rows stay.
    """
    from redbroker.admin.folding import RETRY_TOPIC, find_retry_topics, list_readers

    names = {row["topic"] for row in rows}
    if not any(RETRY_TOPIC.fullmatch(name) for name in names):
        return rows
    try:
        lag_rows = await cluster.load_report(catalog.ALL_GROUPS_LAG)
    except KafkaError:
        return rows
    readers = [reader for reader in list_readers(lag_rows) if reader.topic in names]
    retry_topics = find_retry_topics(names, readers)
    if not retry_topics:
        return rows

    groups_by_topic: dict[str, list[str]] = {}
    for reader in sorted(set(retry_topics.values())):
        groups_by_topic.setdefault(reader.topic, []).append(reader.group)
    folded_rows = []
    for row in rows:
        if row["topic"] not in retry_topics:
            groups = groups_by_topic.get(row["topic"], ())
            folded_rows.append({**row, "retry_topics_of": ", ".join(groups) or None})
    return folded_rows


@app.command("list")
def list_topics(
    sizes: Annotated[bool, typer.Option("--sizes", "-s", help="Show records, bytes and memory, too.")] = False,
    fold: FoldOption = None,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """List the topics."""
    is_folded = should_fold(fold, {"--format json": output is Format.JSON, "--sizes": sizes})

    async def load_rows(cluster: Cluster) -> tuple[list[dict[str, Any]], int]:
        """Return the rows, and the number of topics that are folded into them."""
        topics = sorted(cluster.get_topics().values(), key=lambda topic: topic.name)
        rows: list[dict[str, Any]] = [{"topic": topic.name, "partitions": topic.partitions} for topic in topics]
        if sizes:
            await _add_sizes(cluster, topics, rows, output)
        if is_folded:
            rows = await _fold_retry_topics(cluster, rows)
        return rows, len(topics) - len(rows)

    settings = load_cluster_settings(storage)
    if_empty = add_storage_name("no topics yet: redbroker topic create NAME", settings)
    rows, folded_count = run_with_cluster(settings, load_rows)
    print_rows(rows, output, if_empty=if_empty)
    if folded_count:
        print(describe_folded(folded_count))


@app.command()
def describe(name: Name, storage: StorageOption = None, output: FormatOption = Format.TEXT) -> None:
    """Show a topic's partitions with their leaders, offsets, sizes, memory and delayed events, and its own configs."""

    async def load_partition_rows(cluster: Cluster) -> tuple[Topic, list[dict[str, Any]]]:
        topic = await find_topic(cluster, name)
        bounds = await admin.load_all_bounds(cluster, topic)
        in_bucket = await admin.load_bucket_bytes(cluster, topic)
        record_counts = await admin.count_readable_records(cluster, topic, bounds)
        # This raises if the user may see the topic, but not its configs.
        await cluster.load_report(catalog.TOPIC_CONFIGS, name)
        states = await cluster.load_report(catalog.TOPIC_PARTITIONS, name)
        delayed_events = dict(enumerate(await admin.load_delayed_events(cluster, name)))
        rows: list[dict[str, Any]] = [
            {
                "partition": partition,
                "leader": state["leader"],
                "epoch": bound.leader_epoch,
                "start": bound.log_start_offset,
                "end": bound.high_watermark,
                "log_end": bound.log_end_offset,
                "records": record_counts[partition],
                "memory": _sum_memory([state], output),
                "bytes": bound.nbytes,
                "bucket_bytes": in_bucket[partition],
                "delayed_events": delayed_events.get(partition),
            }
            for partition, (bound, state) in enumerate(zip(bounds, states, strict=False))
        ]
        if output is Format.TEXT:
            _format_sizes(rows, tiered=topic.tiered)
            _format_delayed_events(rows)
        return topic, rows

    topic, rows = run_with_cluster(load_cluster_settings(storage), load_partition_rows)
    if output is Format.JSON:
        print_json({"topic": topic.name, "id": str(topic.id), "configs": dict(topic.configs), "partitions": rows})
        return
    print(f"{topic.name}  id {topic.id}  {format_count(topic.partitions, 'partition')}")
    for key, value in sorted(topic.configs.items()):
        print(f"  {key} = {escape_controls(value)}")
    unreplicated_count = AtMost(sum(row["log_end"] - row["end"] for row in rows))
    if not unreplicated_count:
        for row in rows:
            del row["log_end"]
    print_rows(rows, output)
    if unreplicated_count:
        records = format_count(unreplicated_count, "record")
        print(f"{records} from end to log end cannot be read until the replicas have stored them.")


@app.command()
def delete(
    topics: Annotated[list[str], typer.Argument(metavar="TOPIC", autocompletion=complete_topics)],
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Delete topics with all their records and delayed events."""
    from redbroker.admin.topic_plans import TopicDeletionPlan, plan_topic_deletion

    async def load_plan(cluster: Cluster) -> TopicDeletionPlan:
        """Return the plan. Raise if a topic does not exist, or may not be deleted."""
        existing_topics = []
        for name in topics:
            topic = await find_topic(cluster, name)
            existing_topics.append(topic)
        await admin.require_deletable(cluster, topics)
        return await plan_topic_deletion(cluster, existing_topics)

    settings = load_cluster_settings(storage)
    plan = run_with_cluster(settings, load_plan)
    print_warnings(plan.warnings)
    sentence = f"delete {', '.join(topics)} with {format_count(plan.record_count, 'record')}"
    details = {"topics": topics, "records": plan.record_count}
    if not confirm(sentence, yes=yes, dry_run=dry_run, output=output, details=details):
        return

    async def delete_topics(cluster: Cluster) -> None:
        for name in topics:
            await admin.delete_topic(cluster, name)
            print_result(output, f"deleted {name}", {"deleted": name})

    run_with_cluster(settings, delete_topics)


app.command("copy")(copy.command)


@app.command("add-partitions")
def add_partitions(
    name: Name,
    to: Annotated[int, typer.Option("--to", min=1, help="The new number of partitions.")],
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    dry_run: DryRunOption = False,
    force: Annotated[bool, typer.Option("--force", help="Add them also if a key can lose its order.")] = False,
) -> None:
    """Increase the number of partitions. New records of a key may then go to another partition than the old ones.

    So it is refused while handlers or streams have yet to handle records with keys, or delayed events wait.
    """

    from redbroker.admin import partitions
    from redbroker.admin.cluster import RefusedError
    from redbroker.admin.effects import describe_effects

    async def grow_topic(cluster: Cluster) -> None:
        try:
            count_before = await partitions.add_partitions(cluster, name, to, dry_run=dry_run, force=force)
        except RefusedError as refusal:
            raise partitions.add_force_hint(refusal, name, to) from None
        if force:
            print_warnings(await describe_effects(cluster, "add partitions", name))
        verb = "would grow" if dry_run else "grew"
        print_result(output, f"{verb} {name} from {count_before} to {to} partitions", {"topic": name, "partitions": to})

    run_with_cluster(load_cluster_settings(storage), grow_topic)


@app.command()
def config(
    name: Name,
    assignments: Annotated[list[str], typer.Option("--set", metavar="NAME=VALUE")] = [],  # noqa: B006  typer copies it
    unset: Annotated[list[str], typer.Option("--unset", metavar="NAME", help="Use the default again.")] = [],  # noqa: B006
    with_defaults: Annotated[bool, typer.Option("--all", "-a", help="Show defaults, too.")] = False,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Show a topic's configs, or change them with --set and --unset. It asks before unhandled records are deleted."""
    from redbroker.admin.topic_plans import plan_config_change

    changes = parse_pairs(assignments, "--set")
    settings = load_cluster_settings(storage)

    plan = None
    if changes or unset:
        plan = run_with_cluster(settings, lambda cluster: plan_config_change(cluster, name, changes, unset))
        if not confirm_losses(f"change the configs of {name}", plan.warnings, yes=yes, dry_run=dry_run):
            return

    async def change_and_load_configs(cluster: Cluster) -> Sequence[dict[str, Any]]:
        if plan is None:
            topic = await find_topic(cluster, name)
        elif dry_run:
            topic = plan.topic
        else:
            topic = await admin.alter_configs(cluster, name, changes, unset)
        entries = await admin.load_configs(cluster, topic, readable=output is Format.TEXT)
        return [
            {"config": entry.name, "value": entry.value, "source": entry.source.name.lower().replace("_", " ")}
            for entry in entries
            if with_defaults or entry.source != ConfigSource.DEFAULT
        ]

    rows = run_with_cluster(settings, change_and_load_configs)
    if dry_run and output is Format.TEXT:
        print("dry run: nothing was changed. The configs would be:")
    print_rows(rows, output, if_empty=f"{name} has only default configs; --all shows them")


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
    """Delete the records before an offset or a time. With `end`, a queue also loses its delayed jobs.

    Delayed events stay.
    """
    from redbroker.admin.topic_plans import TrimPlan, plan_trim

    position = Position.parse(before)
    settings = load_cluster_settings(storage)

    async def load_plan(cluster: Cluster) -> TrimPlan:
        topic = await find_topic(cluster, name)
        return await plan_trim(cluster, topic, position, partition or range(topic.partitions))

    plan = run_with_cluster(settings, load_plan)
    print_warnings(plan.warnings)
    lost_count = sum(plan.deleted_counts.values())
    sentence = f"delete {format_count(lost_count, 'record')} of {name}"
    details = {"topic": name, "records": lost_count}
    if not confirm(sentence, yes=yes, dry_run=dry_run, output=output, details=details):
        return

    async def apply_trim(cluster: Cluster) -> list[dict[str, Any]]:
        starts = await admin.trim(cluster, plan.offsets, emptied=plan.emptied)
        return [{"partition": topic_partition.partition, "start": start} for topic_partition, start in starts.items()]

    print_rows(run_with_cluster(settings, apply_trim), output)


app.command()(erase.erase)
app.command()(topic_delayed.delayed)
