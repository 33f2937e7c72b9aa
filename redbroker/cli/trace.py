"""`redbroker trace`: shows the records and jobs of a key from all topics, and what became of each of them."""

import time
from typing import TYPE_CHECKING, Annotated

import typer

from redbroker.cli.output import make_console, print_json, show_progress
from redbroker.cli.running import load_cluster_settings
from redbroker.cli.shared import Format, FormatOption, StorageOption, add_storage_name, run_with_cluster
from redbroker.cli.tuning import tune

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.trace.lines import Timeline
    from redbroker.admin.trace.outboxes import WaitingOutbox
    from redbroker.admin.trace.search import Search

STEP_S = 0.2
"""How often the progress bar moves."""
EXIT_UNREADABLE = 1


def command(
    value: Annotated[str, typer.Argument(metavar="VALUE", help="A key, or an id in a header, such as a trace id.")],
    in_values: Annotated[bool, typer.Option("--values", help="Also look for it in the values of records.")] = False,
    seconds: Annotated[
        float, typer.Option("--seconds", metavar="SECONDS", min=0, help="Stop searching after this time.")
    ] = 10,
    cursor: Annotated[
        str | None, typer.Option("--continue", metavar="CURSOR", help="Go on where an earlier trace has stopped.")
    ] = None,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """Follow a key through all topics: show its records and jobs, and which groups are done, wait or have failed.

    It searches the newest records first, and says how far it has looked. It changes nothing.
    """
    from redbroker.admin.trace.outboxes import load_waiting_outboxes
    from redbroker.admin.trace.query import Query
    from redbroker.admin.trace.search import open_search
    from redbroker.admin.trace.timeline import build_timeline
    from redbroker.cli.consume import warn_of_registry
    from redbroker.cli.trace_view import build_document, describe_outboxes, describe_search, render_timeline
    from redbroker.features.schemas.admin.schema_values import SchemaValues

    query = Query(value, in_values)
    settings = load_cluster_settings(storage)
    schemas = SchemaValues(settings)
    schemas.import_formats()

    async def trace(cluster: Cluster) -> tuple[Search, Timeline, list[WaitingOutbox]]:
        search = await open_search(cluster, query, cursor, may_read=cluster.is_readable)
        await _search_with_progress(search, seconds)
        timeline = await build_timeline(cluster, search, may_read=cluster.is_readable)
        if problem := await schemas.load(timeline.list_records()):
            warn_of_registry(problem)
        return search, timeline, await load_waiting_outboxes(cluster)

    tune()  # saves a sixth of the time if each record has its own batch
    search, timeline, outboxes = run_with_cluster(settings, trace)
    if output is Format.JSON:
        print_json(build_document(search, timeline, outboxes, schemas))
    else:
        screen = make_console()
        for text in render_timeline(search, timeline, schemas):
            screen.print(text)
        if not timeline.lines:
            summary = "no record could be searched" if search.progress.is_blocked else "nothing found"
            print(add_storage_name(summary, settings))
        for sentence in (*describe_outboxes(outboxes), *describe_search(search, timeline)):
            screen.print(sentence, soft_wrap=True)  # a cursor must stay in one line
    progress = search.progress
    if not (progress.is_finished or progress.is_full or search.can_step):
        raise typer.Exit(EXIT_UNREADABLE)


async def _search_with_progress(search: Search, seconds: float) -> None:
    """Search for about this time, but for at least one step. A terminal shows a progress bar."""
    from redbroker.admin.trace.search import Budget

    deadline_s = time.monotonic() + seconds
    searched_count = search.progress.searched_count
    with show_progress("searching", total=search.progress.unread_count) as advance:
        while search.can_step:
            await search.step(Budget(seconds=min(STEP_S, deadline_s - time.monotonic())))
            advance(search.progress.searched_count - searched_count)
            searched_count = search.progress.searched_count
            if time.monotonic() >= deadline_s:
                break
