"""`redbroker cluster`: creates, shows and changes a cluster whose masters are selected by voters.

`init` names the voters. All other commands find them by `--storage redis+voters://…`, and need no worker. `config`
(config.py) works with every storage.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Annotated, Any

import typer

from redbroker.base.errors import UsageError
from redbroker.cli import adopt, config
from redbroker.cli.output import console, print_json, watch
from redbroker.cli.running import run, settings_for
from redbroker.cli.shared import DryRunOption, EveryOption, Format, FormatOption, StorageOption, WatchOption, log_change
from redbroker.operations.doctor.quorum_health import assess_health

if TYPE_CHECKING:
    from redbroker.machines.quorum.state import QuorumState

app = typer.Typer(no_args_is_help=True, help="Set the rules of the cluster. Create and change a cluster with voters.")
app.command("adopt")(adopt.command)
app.command("config")(config.of_cluster)

REDIS_PORT = 6379
VOTER_PORT = 6400

Shard = Annotated[int, typer.Argument(metavar="SHARD", min=0, help="Its number in `redbroker cluster status`.")]
Copy = Annotated[str, typer.Argument(metavar="HOST:PORT", help="The address of the Redis server.")]
Voter = Annotated[str, typer.Argument(metavar="HOST:PORT", help="The address of the voter.")]


def address(text: str, port: int) -> str:
    """`host` or `host:port` as `host:port`. Raises `UsageError`."""
    host, colon, number = text.strip().rpartition(":")
    if not colon:
        host = text.strip()
        number = str(port)
    if not number.isdigit() or not 0 < int(number) < 65_536 or re.search(r"[/\s]|^[^\[]*:|^\d*$", host):
        raise UsageError(f"{text!r} is no address; write HOST:PORT")
    return f"{host}:{number}"


@app.command()
def init(
    voters: Annotated[str, typer.Option("--voters", metavar="H:P,H:P,H:P", help="All voters: three, or five.")],
    shard: Annotated[
        list[str],
        typer.Option(
            "--shard",
            metavar="H:P,H:P,H:P",
            help="The copies of a shard, the first master first. Repeat it for more.",
        ),
    ],
    copies_min: Annotated[
        int, typer.Option("--copies-min", min=1, help="With fewer copies in sync, writes with acks=all stop.")
    ] = 2,
    overwrite: Annotated[
        list[str], typer.Option("--overwrite", metavar="HOST:PORT", help="A copy whose own data may be deleted.")
    ] = [],  # noqa: B006  typer copies it
    new_voters: Annotated[
        bool, typer.Option("--new-voters", help="The servers had other voters, which are lost for good.")
    ] = False,
    output: FormatOption = Format.TEXT,
) -> None:
    """Create a cluster of running voters and Redis servers. Changes nothing if something is wrong with them.

    With a Redis Cluster, writes wait about 0.5 s when slots move, and a few seconds after a failover if most masters
    are unreachable. A shard without slots stays in `cluster status`. The voters must know a shard before it gets slots.
    """
    from redbroker.engine.quorum.creation import create
    from redbroker.engine.storage_url import storage_name, url_with_voters

    if "://" not in voters:
        voters = ",".join(address(each, VOTER_PORT) for each in voters.split(","))
    url = url_with_voters(settings_for(None), voters)
    shards = [[address(each, REDIS_PORT) for each in copies.split(",")] for copies in shard]
    allowed = [address(each, REDIS_PORT) for each in overwrite]
    plan = run(create(settings_for(url), shards, copies_min, overwrite=allowed, new_voters=new_voters))
    if not plan.exists:
        log_change(settings_for(url), "create cluster", voters=voters)
    if output is Format.JSON:
        warnings = [str(finding) for finding in plan.findings]
        shown = url if url == voters else storage_name(url)  # no passwords from the environment
        print_json({"cluster_id": plan.state.cluster_id, "storage_url": shown, "warnings": warnings})
        return
    from redbroker.cli.cluster_view import findings

    if plan.findings:
        console().print(findings(plan.findings))
    print("the cluster exists already, with the same servers" if plan.exists else "created")
    print_spare(len(plan.state.voters))
    print(f"for workers, apps and other commands: export REDBROKER_STORAGE_URL={storage_name(url)}")
    print("the copies receive the data now; see: redbroker cluster status --watch")


@app.command()
def status(
    watching: WatchOption = False,
    every_s: EveryOption = 1.0,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """Show the voters, and the master and the copies of each shard.

    Exit code 0: all is well. 3: a voter or a copy is missing. 4: writes with acks=all stop, or no master can be
    selected. 1: no voter replies.
    """
    from redbroker.cli.cluster_view import render, rows
    from redbroker.engine.quorum.overview import overview

    settings = settings_for(storage)
    if watching and output is Format.JSON:

        async def read() -> dict[str, Any]:
            return rows(await overview(settings))

        run(watch(read, str, every_s, output))
    elif watching:
        run(watch(lambda: overview(settings), render, every_s, output))
    seen = run(overview(settings))
    if output is Format.JSON:
        print_json(rows(seen))
    else:
        console().print(render(seen))
    if code := assess_health(seen).code:
        raise typer.Exit(code)


@app.command("add-copy")
def add_copy(
    shard: Shard,
    copy: Copy,
    overwrite: Annotated[bool, typer.Option("--overwrite", help="Its own data may be deleted.")] = False,
    storage: StorageOption = None,
) -> None:
    """Add an empty Redis server to a shard. It receives all data, and is then in sync."""
    from redbroker.engine.quorum.copy_changes import add_copy

    name = address(copy, REDIS_PORT)
    settings = settings_for(storage)
    run(add_copy(settings, shard, name, overwrite=overwrite))
    log_change(settings, "add copy", shard=shard, copy=name)
    print(f"{name} is a copy of shard {shard}, and receives the data now; see: redbroker cluster status --watch")


@app.command("remove-copy")
def remove_copy(shard: Shard, copy: Copy, storage: StorageOption = None) -> None:
    """Remove a copy from a shard. Its server may be stopped when the command ends."""
    from redbroker.engine.quorum.copy_changes import remove_copy

    name = address(copy, REDIS_PORT)
    settings = settings_for(storage)
    run(remove_copy(settings, shard, name))
    log_change(settings, "remove copy", shard=shard, copy=name)
    print(f"{name} is no longer a copy of shard {shard}; its server may be stopped")


@app.command()
def lead(shard: Shard, copy: Copy, storage: StorageOption = None) -> None:
    """Make a copy the master, for example before maintenance of the present one. No write is lost or rejected."""
    from redbroker.engine.quorum.copy_changes import lead

    name = address(copy, REDIS_PORT)
    settings = settings_for(storage)
    run(lead(settings, shard, name))
    log_change(settings, "select master", shard=shard, copy=name)
    print(f"{name} is the master of shard {shard}")


@app.command()
def elect(
    shard: Shard,
    copy: Copy,
    accept_loss: Annotated[bool, typer.Option("--accept-loss", help="Acknowledged writes may be lost.")] = False,
    dry_run: DryRunOption = False,
    storage: StorageOption = None,
) -> None:
    """Make a copy the master that is not in sync. Only if no copy in sync will ever be back."""
    from redbroker.engine.quorum.copy_changes import check_lost, elect

    name = address(copy, REDIS_PORT)
    settings = settings_for(storage)
    found, _ = run(check_lost(settings, shard, name))
    others = ", ".join(copy for copy in found.in_sync if copy != name) or "it"
    loss = f"{name} may lack acknowledged writes that {others} had, and they are lost then"
    if dry_run:
        print(f"dry run: {loss}")
        return
    if not accept_loss:
        raise UsageError(f"not done: {loss}; fix: start {others}, or add --accept-loss")
    run(elect(settings, shard, name))
    log_change(settings, "select master and accept loss", shard=shard, copy=name)
    print(f"{name} is the master of shard {shard}; acknowledged writes may be lost")


@app.command("copies-min")
def copies_min(
    number: Annotated[int, typer.Argument(metavar="NUMBER", min=1, help="2 if there are three copies.")],
    storage: StorageOption = None,
) -> None:
    """Set how many copies stay in sync. With fewer, writes with acks=all stop."""
    from redbroker.engine.quorum.copy_changes import set_copies_min

    settings = settings_for(storage)
    run(set_copies_min(settings, number))
    log_change(settings, "set copies-min", number=number)
    print(f"writes with acks=all need {number} {'copy' if number == 1 else 'copies'} in sync")


@app.command("add-voter")
def add_voter(voter: Voter, storage: StorageOption = None) -> None:
    """Add a running voter."""
    from redbroker.engine.quorum.voter_changes import add_voter

    name = address(voter, VOTER_PORT)
    settings = settings_for(storage)
    state = run(add_voter(settings, name))
    log_change(settings, "add voter", voter=name)
    print(f"{name} is a voter")
    print_voters(state)


@app.command("remove-voter")
def remove_voter(voter: Voter, storage: StorageOption = None) -> None:
    """Remove a voter, also one that is lost."""
    from redbroker.engine.quorum.voter_changes import remove_voter

    name = address(voter, VOTER_PORT)
    settings = settings_for(storage)
    state = run(remove_voter(settings, name))
    log_change(settings, "remove voter", voter=name)
    print(f"{name} is no longer a voter; it may be stopped")
    print_voters(state)


def print_voters(state: QuorumState) -> None:
    """Which voters `storage_url` should name. Until workers restart, they use those that they know."""
    voters = list(state.voters.values())
    print(f"at the next restart of workers and apps, change the voters in storage_url to {','.join(voters)}")
    print_spare(len(voters))


def print_spare(voters: int) -> None:
    """Warn if one voter less would be as good."""
    if voters % 2 == 0:
        print(f"use an odd number of voters: of {voters}, no more may fail than of {voters - 1}")
