"""`redbroker quota`: limits how much the clients of the Kafka port may use. It needs no worker."""

import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated, Any

import typer

from redbroker.admin.quotas import DEFAULT_ENTITY, QUOTA_NAMES, format_quota, parse_entity, parse_quota
from redbroker.base.errors import UsageError
from redbroker.cli.output import drop_empty_columns, print_json, print_rows
from redbroker.cli.running import load_cluster_settings
from redbroker.cli.shared import Format, FormatOption, StorageOption, check_one_name, run_with_cluster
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

FLAG_BY_QUOTA_KEY = {key: f"--{name}" for key, name in QUOTA_NAMES.items()}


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
    if user and user != DEFAULT_ENTITY:
        check_one_name(user, "--user")
    if client_id and client_id != DEFAULT_ENTITY:
        check_one_name(client_id, "--client-id", allow_commas=True)
    # The options are listed in the order of the quota keys in `FLAG_BY_QUOTA_KEY`.
    arguments = zip(FLAG_BY_QUOTA_KEY, (produce, fetch, request_time, topic_changes, connections), strict=True)
    values = {key: parse_quota(argument, key) for key, argument in arguments if argument is not None}
    if not values:
        raise UsageError(f"no quota is given; use {', '.join(FLAG_BY_QUOTA_KEY.values())}")
    for key, value in values.items():
        check_quota(entity, key, value)
    change_quotas(entity, values, storage, output)


@app.command("list")
def list_quotas(storage: StorageOption = None, output: FormatOption = Format.TEXT) -> None:
    """List all quotas."""

    async def load_rows(cluster: Cluster) -> list[dict[str, Any]]:
        quotas = await cluster.security.load_quotas()
        return [build_row(entity, values, output) for entity, values in sorted(quotas.items(), key=str)]

    rows = run_with_cluster(load_cluster_settings(storage), load_rows)
    if output is Format.TEXT:
        rows = drop_empty_columns(rows)
    print_rows(rows, output, if_empty="no quotas")


@app.command("remove")
def remove_quotas(
    user: UserOption = None,
    client_id: ClientOption = None,
    ip: IpOption = None,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """Remove all quotas of one entity."""
    change_quotas(parse_entity(user, client_id, ip), values={}, storage=storage, output=output)


def change_quotas(entity: QuotaEntity, values: Mapping[str, float], storage: str | None, output: Format) -> None:
    """Store new quotas of an entity (a user, a client id or an address), and print all quotas that it has afterwards.

    With empty `values`, remove all its quotas instead, including kinds of quotas that only a newer version knows.
    """

    async def store_quotas(cluster: Cluster) -> Mapping[str, float]:
        """Store `values`, or remove all quotas of the entity if there are none. Return its quotas afterwards."""
        security = cluster.security
        all_quotas = await security.load_quotas()
        stored_values = all_quotas.get(entity, {})
        if values:
            await security.change_quotas(entity, values)
            return {**stored_values, **values}
        if not stored_values:
            print("there was no quota; `redbroker quota list` shows all", file=sys.stderr)
        await security.change_quotas(entity, dict.fromkeys(stored_values))  # the value None removes a quota
        return {}

    quotas = run_with_cluster(load_cluster_settings(storage), store_quotas)
    if output is Format.JSON:
        print_json(build_row(entity, quotas, output))
    elif quotas:
        print_rows(drop_empty_columns([build_row(entity, quotas, output)]), output)
    else:
        print("removed")


def build_row(entity: QuotaEntity, values: Mapping[str, float], output: Format) -> dict[str, Any]:
    """Return the row with the quotas of an entity: a user, a client id or an address. A default entity is shown as `*`.

    For JSON, the row has Kafka's quota keys and plain numbers. For a table, it has the names of the flags, and units.
    """
    names = {field: DEFAULT_ENTITY if name == DEFAULT else name for field, name in entity._asdict().items()}
    if output is Format.JSON:
        return {**names, **{key: values.get(key) for key in FLAG_BY_QUOTA_KEY}}
    columns = dict(names)
    for key, quota_name in QUOTA_NAMES.items():
        columns[quota_name.replace("-", "_")] = format_quota(key, values.get(key))
    return columns
