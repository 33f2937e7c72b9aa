"""`redbroker topic erase`: removes the records of one key from a topic, with their copies."""

import base64
import dataclasses
from typing import TYPE_CHECKING, Annotated

import typer

from redbroker.admin.lookups import find_topic
from redbroker.base.command_lines import format_command
from redbroker.base.errors import UsageError
from redbroker.base.logs import escape_controls
from redbroker.base.units import format_count
from redbroker.cli.completion import complete_topics
from redbroker.cli.output import print_result
from redbroker.cli.running import load_cluster_settings
from redbroker.cli.shared import (
    DryRunOption,
    Format,
    FormatOption,
    StorageOption,
    YesOption,
    confirm,
    print_note,
    print_warnings,
    run_with_cluster,
)

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.erasure.request import Erasure


def erase(
    name: Annotated[str, typer.Argument(metavar="TOPIC", autocompletion=complete_topics)],
    key: Annotated[
        str | None, typer.Option("--key", metavar="KEY", help="The key, as `consume --keys` prints it.")
    ] = None,
    key_base64: Annotated[
        str | None,
        typer.Option("--key-base64", metavar="KEY", help="A binary key, as `consume --format json` prints it."),
    ] = None,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Erase the records of one key, with their retries, dead letters and delayed events. All other offsets stay.

    It fails if no record has the key. If it was interrupted, repeat it with --yes.
    """
    from redbroker.admin.erasure.request import encode_key

    keys = encode_key(_choose_key(key, key_base64))
    settings = load_cluster_settings(storage, compaction_cpu_share=1)  # this process has no other work to pause for

    def run(*, dry_run: bool) -> Erasure:
        async def erase_in_topic(cluster: Cluster) -> Erasure:
            return await cluster.erase_key(await find_topic(cluster, name), keys, dry_run=dry_run)

        return run_with_cluster(settings, erase_in_topic)

    preview = run(dry_run=True)
    if not preview.total and (dry_run or not yes):  # with --yes it goes on, to finish what a crash has left
        raise UsageError(_describe_no_match(name))
    print_warnings(_describe_unhandled(preview))
    details = {"topic": name, **dataclasses.asdict(preview)}
    if not confirm(f"erase {_describe(preview, name)}", yes=yes, dry_run=dry_run, output=output, details=details):
        _print_remaining(preview)
        return
    erasure = run(dry_run=False)
    if not erasure.total:
        print_note("If an earlier erasure of this key was interrupted, it is complete now.")
        _print_remaining(erasure)
        raise UsageError(_describe_no_match(name))
    print_result(output, f"erased {_describe(erasure, name)}", {"topic": name, **dataclasses.asdict(erasure)})
    _print_remaining(erasure)


def _choose_key(text: str | None, encoded: str | None) -> str | bytes:
    """Return the key of the options. Raises `UsageError` unless exactly one has a key. No error repeats the key."""
    if text and encoded is None:
        return text
    if not encoded or text is not None:
        raise UsageError("this needs one key, which is not empty; fix: add either --key KEY or --key-base64 KEY")
    try:
        return base64.b64decode(encoded, validate=True)
    except ValueError:
        raise UsageError("the key is not base64; fix: copy it from `redbroker consume TOPIC --format json`") from None


def _describe(erasure: Erasure, topic: str) -> str:
    retries = f"{erasure.retries:,} {'retry' if erasure.retries == 1 else 'retries'}"
    return (
        f"{format_count(erasure.records, 'record')} of {topic}, {retries},"
        f" {format_count(erasure.dead_letters, 'dead letter')} and"
        f" {format_count(erasure.delayed_events, 'delayed event')}"
    )


def _describe_no_match(topic: str) -> str:
    command = format_command("consume", topic, options=["--keys"])
    return f"no record of {topic} has this key; fix: write it as `{command}` prints it"


def _describe_unhandled(erasure: Erasure) -> list[str]:
    sentences = [
        f"Group {group} has not handled {count:,} of these records, and will not get them."
        for group, count in erasure.unhandled.items()
    ]
    if erasure.hidden_groups:
        groups = format_count(erasure.hidden_groups, "group")
        sentences.append(f"Some of these records are not handled by {groups} that you may not see.")
    return sentences


def _print_remaining(erasure: Erasure) -> None:
    lines = [f"  {escape_controls(sentence)}" for sentence in erasure.remaining]
    print_note("\n".join(["an erasure cannot reach these copies:", *lines]))
