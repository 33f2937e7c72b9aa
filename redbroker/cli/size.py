"""`redbroker size`: calculates how much memory and storage a topic needs, and what that costs. It needs no storage."""

from math import floor
from typing import TYPE_CHECKING, Annotated, NamedTuple

import typer

from redbroker.admin.config_units import parse_duration_flag, parse_size_flag
from redbroker.admin.sizing import PRICES_DATE, Load, Need, Prices, estimate_need
from redbroker.admin.wording import format_size
from redbroker.base.errors import UsageError
from redbroker.cli.output import make_console, print_json
from redbroker.cli.shared import Format, FormatOption

if TYPE_CHECKING:
    from rich.table import Table

DEFAULT_PRICES = Prices()


class Scenario(NamedTuple):
    """A column of the table: how long records are kept in all and in Redis, as typed, and what that needs."""

    retention: str
    retention_in_redis: str
    need: Need


def command(
    per_day: Annotated[
        str, typer.Option("--per-day", metavar="SIZE", help="Produced per day, after compression: 50GB.")
    ],
    keep: Annotated[
        list[str], typer.Option("--keep", metavar="TIME", help="retention.ms: 7d. Repeat it to compare several.")
    ],
    local: Annotated[
        str | None,
        typer.Option("--local", metavar="TIME", help="local.retention.ms: 4h. Compares with tiered storage."),
    ] = None,
    partitions: Annotated[int, typer.Option("--partitions", "-p", min=1, help="Partitions with records.")] = 4,
    replicas: Annotated[
        int, typer.Option("--replicas", min=0, help="Replicas of each Redis master. For 3 copies: 2.")
    ] = 1,
    memory_price: Annotated[
        float, typer.Option(min=0, help="Dollars for a GiB of a machine's memory and a month.")
    ] = DEFAULT_PRICES.memory,
    storage_price: Annotated[
        float, typer.Option(min=0, help="Dollars for a GiB in the bucket and a month.")
    ] = DEFAULT_PRICES.storage,
    put_price: Annotated[float, typer.Option(min=0, help="Dollars for a million PUT requests.")] = DEFAULT_PRICES.puts,
    get_price: Annotated[float, typer.Option(min=0, help="Dollars for a million GET requests.")] = DEFAULT_PRICES.gets,
    output: FormatOption = Format.TEXT,
) -> None:
    """Calculate the memory, storage and costs of a topic, with and without tiered storage.

    If most records arrive within a few hours, and --local is short, pass the rate of these hours. maxmemory is the sum
    of all masters. It includes 12 % beside the batches, and room: copied records leave Redis at 75 %, and producers are
    slowed down at 85 %. It is 65 % of the memory of a machine. A partition writes an object for each 32 MiB, each hour,
    or half of --local. Each object is read twice in pieces of 4 MiB: to verify it, and by one consumer.
    """
    load = Load(parse_size_flag(per_day, "--per-day"), partitions, copies=1 + replicas)
    prices = Prices(memory_price, storage_price, put_price, get_price)
    local_ms = None if local is None else parse_duration_flag(local, "--local")
    scenarios: list[Scenario] = []
    for retention in keep:
        keep_ms = parse_duration_flag(retention, "--keep")
        scenarios.append(Scenario(retention, retention, estimate_need(load, keep_ms, local_ms=None, prices=prices)))
        if local is not None and local_ms is not None:
            if local_ms >= keep_ms:
                raise UsageError(
                    f"with --local {local}, Redis keeps all records of --keep {retention}: use a shorter --local"
                )
            scenarios.append(Scenario(retention, local, estimate_need(load, keep_ms, local_ms, prices)))
    if output is Format.JSON:
        rows = [{**scenario.need._asdict(), "cost": scenario.need.cost} for scenario in scenarios]
        print_json({"prices": prices._asdict(), "needs": rows})
        return
    screen = make_console()
    screen.print(build_cost_table(scenarios, tiered=local is not None))
    screen.print()
    if any(scenario.need.movable_partitions > 1 for scenario in scenarios):
        screen.print('The row "partitions" matters only for moving slots in a Redis Cluster that is')
        screen.print("managed, or older than Valkey 9 and Redis 8.4.")
    screen.print(f"Check these prices. Defaults: list prices of AWS, us-east-1, {PRICES_DATE}.")
    for (flag, meaning), price in zip(PRICE_MEANINGS.items(), prices, strict=True):
        if local is not None or flag == "--memory-price":  # the other prices matter only for tiered storage
            screen.print(f"  {flag:<15} {price:<6g} {meaning}")
    screen.print(f"Copies of each record in Redis: {load.copies}, a master and --replicas {replicas}.")
    screen.print("Not included: disks, workers and network traffic.")
    if local is None:
        screen.print("To compare with tiered storage, add --local 4h")


PRICE_MEANINGS = {
    "--memory-price": "a GiB of memory for a month",
    "--storage-price": "a GiB in the bucket for a month",
    "--put-price": "a million PUT requests",
    "--get-price": "a million GET requests",
}


def build_cost_table(scenarios: list[Scenario], *, tiered: bool) -> Table:
    """Return a table with a column for each scenario: how long records are kept, the sizes and the costs.

    With `tiered`, the scenarios come in pairs: the same retention first without tiered storage, then with it. The last
    row shows what the second of each pair saves.
    """
    from rich import box
    from rich.table import Table

    table = Table(box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False, header_style="bold")
    table.add_column("records kept")
    for scenario in scenarios:
        table.add_column(scenario.retention, justify="right", no_wrap=True)
    needs = [scenario.need for scenario in scenarios]
    table.add_row("in Redis", *(scenario.retention_in_redis for scenario in scenarios), end_section=True)
    table.add_row("partitions", *(f"{need.movable_partitions:,}" for need in needs))
    table.add_row("maxmemory", *(format_size(need.maxmemory) for need in needs))
    table.add_row("machine memory", *(format_size(need.memory) for need in needs), end_section=not tiered)
    if tiered:
        table.add_row("bucket", *(format_size(need.bucket) if need.bucket else "-" for need in needs))
        table.add_row("PUTs a month", *(f"{need.puts:,.0f}" if need.puts else "-" for need in needs))
        table.add_row("GETs a month", *(f"{need.gets:,.0f}" if need.gets else "-" for need in needs), end_section=True)
        table.add_row("cost of memory", *(format_dollars(need.memory_cost) for need in needs))
        table.add_row("cost of bucket", *(format_dollars(need.storage_cost) for need in needs))
        table.add_row("cost of requests", *(format_dollars(need.requests_cost) for need in needs))
    table.add_row("cost a month", *(format_dollars(need.cost) for need in needs), style="bold")
    if tiered:
        cells = []
        for without_bucket, with_bucket in zip(needs[::2], needs[1::2], strict=True):
            cells += ["", format_saving(without_bucket.cost, with_bucket.cost)]
        table.add_row("saving", *cells)
    return table


def format_dollars(cost: float) -> str:
    """Format a cost: `$0.23`, from $100 on without cents as `$6,474`, and `-` for nothing."""
    if not cost:
        return "-"
    if cost < 100:
        return f"${cost:,.2f}"
    return f"${cost:,.0f}"


def format_saving(before: float, after: float) -> str:
    """Format how much lower a cost is, rounded down, such as `97%`. It is negative if `after` is larger."""
    return f"{floor(100 * (1 - after / before))}%" if before else "-"
