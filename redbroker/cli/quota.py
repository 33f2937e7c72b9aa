"""`redbroker quota`: limits how much the clients of the Kafka port may use. It needs no worker."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated, Any

import typer

from redbroker.base.errors import UsageError
from redbroker.cli.output import print_json, show
from redbroker.cli.running import cluster_settings
from redbroker.cli.shared import Format, FormatOption, StorageOption, check_one_name, with_cluster
from redbroker.operations.quotas import DEFAULT_ENTITY, QUOTA_NAMES, format_quota, parse_entity, parse_quota
from redbroker.security.quotas import (
    DEFAULT,
    QuotaEntity,
    check_quota,
)

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster

app = typer.Typer(no_args_is_help=True, help="Limit how much users, client ids and addresses may use.")

UserOption = Annotated[
    str | None, typer.Option("--user", metavar="NAME", help="'*' is each user without an own quota.")
]
ClientOption = Annotated[str | None, typer.Option("--client-id", metavar="NAME", help="'*' is each other client id.")]
IpOption = Annotated[str | None, typer.Option("--ip", metavar="ADDRESS", help="'*' is each other address.")]

FLAGS = {key: f"--{name}" for key, name in QUOTA_NAMES.items()}


@app.command("set")
def set_quotas(
    user: UserOption = None,
    client_id: ClientOption = None,
    ip: IpOption = None,
    produce: Annotated[str | None, typer.Option("--produce", metavar="BYTES/s", help="For example 10MB/s.")] = None,
    fetch: Annotated[str | None, typer.Option("--fetch", metavar="BYTES/s", help="For example 500kB/s.")] = None,
    request_time: Annotated[
        str | None, typer.Option("--request-time", metavar="PERCENT", help="100% is the whole time of one worker.")
    ] = None,
    topic_changes: Annotated[
        str | None, typer.Option("--topic-changes", metavar="PARTITIONS/s", help="Created and deleted partitions.")
    ] = None,
    connections: Annotated[
        str | None, typer.Option("--connections", metavar="NUMBER/s", help="New connections; only with --ip.")
    ] = None,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """Set quotas. They hold for all workers together.

    In Kafka, these are producer_byte_rate, consumer_byte_rate, request_percentage, controller_mutation_rate and
    connection_creation_rate. Connections above their quota are closed, also if several clients share the address.
    """
    entity = parse_entity(user, client_id, ip)
    for name, flag in ((user, "--user"), (client_id, "--client-id")):
        if name and name != DEFAULT_ENTITY:
            check_one_name(name, flag, commas=flag == "--client-id")
    given = zip(FLAGS, (produce, fetch, request_time, topic_changes, connections), strict=True)
    values = {key: parse_quota(text, key) for key, text in given if text is not None}
    if not values:
        raise UsageError(f"no quota is given; use {', '.join(FLAGS.values())}")
    for key, value in values.items():
        check_quota(entity, key, value)
    change(entity, values, storage, output)


@app.command("list")
def list_quotas(storage: StorageOption = None, output: FormatOption = Format.TEXT) -> None:
    """List all quotas."""

    async def work(cluster: Cluster) -> list[dict[str, Any]]:
        quotas = await cluster.security.load_quotas()
        return [row(entity, values, output) for entity, values in sorted(quotas.items(), key=str)]

    rows = with_cluster(cluster_settings(storage), work)
    if output is Format.TEXT:  # without empty columns
        columns = [name for name in (rows[0] if rows else ()) if any(each[name] is not None for each in rows)]
        rows = [{name: each[name] for name in columns} for each in rows]
    show(rows, output, nothing="no quotas")


@app.command("remove")
def remove_quotas(
    user: UserOption = None,
    client_id: ClientOption = None,
    ip: IpOption = None,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """Remove all quotas of one entity."""
    change(parse_entity(user, client_id, ip), {}, storage, output)


def change(entity: QuotaEntity, values: Mapping[str, float], storage: str | None, output: Format) -> None:
    """Store new quotas of an entity. Without `values`, remove all, also those that only a later version knows."""

    async def work(cluster: Cluster) -> Mapping[str, float]:
        security = cluster.security
        stored = (await security.load_quotas()).get(entity, {})
        if not values and not stored:
            print("there was no quota; `redbroker quota list` shows all", file=sys.stderr)
        await security.change_quotas(entity, values or dict.fromkeys(stored))
        return {**stored, **values} if values else {}

    quotas = with_cluster(cluster_settings(storage), work)
    if output is Format.JSON:
        print_json(row(entity, quotas, output))
    elif quotas:
        show([{name: value for name, value in row(entity, quotas, output).items() if value is not None}], output)
    else:
        print("removed")


def row(entity: QuotaEntity, values: Mapping[str, float], output: Format) -> dict[str, Any]:
    """Return one line of the list: names as in the flags, or for JSON, Kafka's keys."""
    names = {field: DEFAULT_ENTITY if name == DEFAULT else name for field, name in entity._asdict().items()}
    if output is Format.JSON:
        return {**names, **{key: values.get(key) for key in FLAGS}}
    return names | {flag[2:].replace("-", "_"): format_quota(key, values.get(key)) for key, flag in FLAGS.items()}
