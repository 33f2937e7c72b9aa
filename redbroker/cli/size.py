"""`redbroker size`: calculates how much memory and storage a topic needs, and what that costs. It needs no storage."""

from __future__ import annotations

from math import floor
from typing import TYPE_CHECKING, Annotated

import typer

from redbroker.base.errors import UsageError
from redbroker.cli.output import console, print_json
from redbroker.cli.shared import Format, FormatOption
from redbroker.operations.config_units import parse_duration_ms, parse_size_bytes
from redbroker.operations.sizing import PRICES_DATE, Load, Need, Prices, estimate_need
from redbroker.operations.wording import format_size

if TYPE_CHECKING:
    from rich.table import Table

DEFAULT = Prices()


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
    ] = DEFAULT.memory,
    storage_price: Annotated[
        float, typer.Option(min=0, help="Dollars for a GiB in the bucket and a month.")
    ] = DEFAULT.storage,
    put_price: Annotated[float, typer.Option(min=0, help="Dollars for a million PUT requests.")] = DEFAULT.puts,
    get_price: Annotated[float, typer.Option(min=0, help="Dollars for a million GET requests.")] = DEFAULT.gets,
    output: FormatOption = Format.TEXT,
) -> None:
    """Calculate the memory, storage and costs of a topic, with and without tiered storage.

    If most records arrive within a few hours, and --local is short, pass the rate of these hours. maxmemory is the sum
    of all masters. It includes 12 % beside the batches, and room: copied records leave Redis at 75 %, and producers are
    slowed down at 85 %. It is 65 % of the memory of a machine. A partition writes an object for each 32 MiB, each hour,
    or half of --local. Each object is read twice in pieces of 4 MiB: to verify it, and by one consumer.
    """
    load = Load(parse_size_bytes(per_day, "--per-day"), partitions, 1 + replicas)
    prices = Prices(memory_price, storage_price, put_price, get_price)
    local_ms = None if local is None else parse_duration_ms(local, "--local")
    needs: list[tuple[str, str, Need]] = []
    for text in keep:
        keep_ms = parse_duration_ms(text, "--keep")
        needs.append((text, text, estimate_need(load, keep_ms, None, prices)))
        if local is not None and local_ms is not None:
            if local_ms >= keep_ms:
                raise UsageError(
                    f"with --local {local}, Redis keeps all records of --keep {text}: use a shorter --local"
                )
            needs.append((text, local, estimate_need(load, keep_ms, local_ms, prices)))
    if output is Format.JSON:
        rows = [{**each._asdict(), "cost": each.cost} for _, _, each in needs]
        print_json({"prices": prices._asdict(), "needs": rows})
        return
    screen = console()
    screen.print(table(needs, tiered=local is not None))
    screen.print()
    screen.print(f"Check these prices. Defaults: list prices of AWS, us-east-1, {PRICES_DATE}.")
    for (flag, meaning), price in zip(PRICES.items(), prices, strict=True):
        if local is not None or flag == "--memory-price":
            screen.print(f"  {flag:<15} {price:<6g} {meaning}")
    screen.print(f"Copies of each record in Redis: {load.copies}, a master and --replicas {replicas}.")
    screen.print("Not included: disks, workers and network traffic.")
    if local is None:
        screen.print("To compare with tiered storage, add --local 4h")


PRICES = {
    "--memory-price": "a GiB of memory for a month",
    "--storage-price": "a GiB in the bucket for a month",
    "--put-price": "a million PUT requests",
    "--get-price": "a million GET requests",
}


def table(needs: list[tuple[str, str, Need]], *, tiered: bool) -> Table:
    """Return a column for each need: how long records are kept, how long in Redis, and the figures.

    With `tiered`, every second need has tiered storage. It is compared with the one before it.
    """
    from rich import box
    from rich.table import Table

    shown = Table(box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False, header_style="bold")
    shown.add_column("records kept")
    for keep, _, _ in needs:
        shown.add_column(keep, justify="right", no_wrap=True)
    found = [each for _, _, each in needs]
    shown.add_row("in Redis", *(redis for _, redis, _ in needs), end_section=True)
    shown.add_row("maxmemory", *(format_size(each.maxmemory) for each in found))
    shown.add_row("machine memory", *(format_size(each.memory) for each in found), end_section=not tiered)
    if tiered:
        shown.add_row("bucket", *(format_size(each.bucket) if each.bucket else "-" for each in found))
        shown.add_row("PUTs a month", *(f"{each.puts:,.0f}" if each.puts else "-" for each in found))
        shown.add_row("GETs a month", *(f"{each.gets:,.0f}" if each.gets else "-" for each in found), end_section=True)
        shown.add_row("cost of memory", *(dollars(each.memory_cost) for each in found))
        shown.add_row("cost of bucket", *(dollars(each.storage_cost) for each in found))
        shown.add_row("cost of requests", *(dollars(each.requests_cost) for each in found))
    shown.add_row("cost a month", *(dollars(each.cost) for each in found), style="bold")
    if tiered:
        pairs = zip(found[::2], found[1::2], strict=True)
        shown.add_row("saving", *(text for whole, part in pairs for text in ("", saving(whole.cost, part.cost))))
    return shown


def dollars(cost: float) -> str:
    """`$0.23`, `$6,474`, `-` for nothing."""
    return "-" if not cost else f"${cost:,.2f}" if cost < 100 else f"${cost:,.0f}"


def saving(before: float, after: float) -> str:
    """`97%`, rounded down. It is negative if `after` is larger."""
    return f"{floor(100 * (1 - after / before))}%" if before else "-"
