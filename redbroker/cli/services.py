"""`redbroker services`: shows which services write and read which topics and queues, and what needs a person.

The JSON form is the `ServiceMap` of `redbroker/admin/reports/service_rows.py`.
"""

import enum
from typing import Annotated

import typer

from redbroker.cli.output import make_console, print_json
from redbroker.cli.running import load_cluster_settings
from redbroker.cli.shared import StorageOption, add_storage_name, print_note, run_with_cluster

EXIT_UNREADABLE = 1


class MapFormat(enum.StrEnum):
    """The output formats of other commands, and a diagram for Markdown files."""

    TEXT = "text"
    JSON = "json"
    MERMAID = "mermaid"


def command(
    service: Annotated[
        str | None,
        typer.Argument(metavar="SERVICE", help="Show only this service, its topics, and the others that use them."),
    ] = None,
    storage: StorageOption = None,
    output: Annotated[MapFormat, typer.Option("--format", help="text, json or mermaid.")] = MapFormat.TEXT,
) -> None:
    """Show which services write and read which topics and queues, how fast, and what waits."""
    from redbroker.admin.reports import catalog
    from redbroker.cli.problems_view import print_problems
    from redbroker.cli.services_view import focus_on_service, format_mermaid, render_services

    settings = load_cluster_settings(storage)
    service_map = run_with_cluster(settings, lambda cluster: cluster.load_report(catalog.ALL_SERVICES))
    if service is not None:
        service_map = focus_on_service(service_map, service)

    if output is MapFormat.JSON:
        print_json(service_map)
    elif output is MapFormat.MERMAID:
        print(format_mermaid(service_map))
    elif service_map["services"]:
        make_console().print(render_services(service_map))
    else:
        print(add_storage_name("no services yet: an app or a Kafka client appears soon after its start", settings))
    if output is MapFormat.TEXT and service_map["problems"]:
        print()
        print_problems(make_console(), service_map["problems"])
    if not service_map["services"] and settings.bootstrap_server is not None:
        print_note("this shows only the services whose topics and groups your user may describe")
    if service_map["unreadable_groups"] or any(link["error"] for link in service_map["links"]):
        print_note("some groups could not be read; `redbroker lag` shows why")
        raise typer.Exit(EXIT_UNREADABLE)
