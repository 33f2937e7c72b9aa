"""`redbroker topic delayed`: lists the events of a topic that wait for their time."""

from typing import TYPE_CHECKING, Annotated, Any

import typer

from redbroker.admin.delayed_events import list_delayed_events
from redbroker.admin.moments import format_time
from redbroker.admin.reports.delayed_search import RECORDS_AT_ONCE
from redbroker.base.command_lines import format_command
from redbroker.base.logs import to_string_or_base64
from redbroker.cli.completion import complete_topics
from redbroker.cli.consume import build_decoded_fields, warn_of_registry
from redbroker.cli.output import print_json, print_rows
from redbroker.cli.running import load_cluster_settings
from redbroker.cli.shared import Format, FormatOption, StorageOption, run_with_cluster

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.delayed_events import DelayedEvent, EventPage
    from redbroker.features.schemas.admin.schema_values import SchemaValues


def delayed(
    name: Annotated[str, typer.Argument(metavar="TOPIC", autocompletion=complete_topics)],
    limit: Annotated[int, typer.Option(metavar="N", min=1, max=RECORDS_AT_ONCE, help="At most so many.")] = 20,
    after: Annotated[str, typer.Option(metavar="CURSOR", help="Continue a list.", show_default=False)] = "",
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """List the events of a topic that wait for their time, the earliest first.

    It prints the command for the next page; in JSON, `next` has the --after. For a queue, use `queue jobs`.
    """
    from redbroker.cli.trace_view import format_preview
    from redbroker.features.schemas.admin.schema_values import SchemaValues

    settings = load_cluster_settings(storage)
    schemas = SchemaValues(settings)
    schemas.import_formats()

    async def load_page(cluster: Cluster) -> EventPage:
        page = await list_delayed_events(cluster, name, limit=limit, after=after)
        if problem := await schemas.load(event.record for event in page.events):
            warn_of_registry(problem)
        return page

    page = run_with_cluster(settings, load_page)
    if output is Format.JSON:
        print_json({"events": [_build_fields(event, schemas) for event in page.events], "next": page.next})
        return
    rows = [
        {
            "due": format_time(event.due_ms),
            "partition": event.partition,
            "key": format_preview(schemas.decode_or_keep(event.record, "key")),
            "value": format_preview(schemas.decode_or_keep(event.record, "value")),
        }
        for event in page.events
    ]
    print_rows(rows, output, if_empty="no more delayed events" if after else "no delayed events")
    if page.next:
        print("more: " + format_command("topic delayed", name, options=["--limit", str(limit), "--after", page.next]))


def _build_fields(event: DelayedEvent, schemas: SchemaValues) -> dict[str, Any]:
    record = event.record
    return {
        "due_ms": event.due_ms,
        "partition": event.partition,
        "key": to_string_or_base64(record.key),
        "value": to_string_or_base64(record.value),
        "headers": [[name, to_string_or_base64(value)] for name, value in record.headers],
        **build_decoded_fields(schemas, record),
    }
