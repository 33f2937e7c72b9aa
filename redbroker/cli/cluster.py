"""`redbroker cluster`: creates, shows and changes a cluster whose masters are selected by voters.

`init` names the voters. All other commands find them by `--storage redis+voters://…`, and need no worker. `config`
(config.py) and `delete-prefix` (delete_prefix.py) work with every storage.
"""

import re
from typing import TYPE_CHECKING, Annotated, Any

import typer

from redbroker.base.errors import UsageError
from redbroker.cli import adopt, config, delete_prefix
from redbroker.cli.output import make_console, print_json, watch
from redbroker.cli.running import load_redis_settings, run
from redbroker.cli.shared import DryRunOption, EveryOption, Format, FormatOption, StorageOption, WatchOption, log_change
from redbroker.features.quorum.health import assess_health

if TYPE_CHECKING:
    from redbroker.features.quorum.rules.state import QuorumState

app = typer.Typer(
    no_args_is_help=True,
    help="Set the rules of the cluster, or delete a prefix. Create and change a cluster with voters.",
)
app.command("adopt")(adopt.command)
app.command("config")(config.configure_cluster)
app.command("delete-prefix")(delete_prefix.command)

REDIS_PORT = 6379
VOTER_PORT = 6400
INVALID_HOST = re.compile(r"[/\s]|^[^\[]*:|^\d*$")
"""Finds a slash, a space, an IPv6 address without brackets, or a host that is empty or only a number."""

Shard = Annotated[int, typer.Argument(metavar="SHARD", min=0, help="Its number in `redbroker cluster status`.")]
Copy = Annotated[str, typer.Argument(metavar="HOST:PORT", help="The address of the Redis server.")]
Voter = Annotated[str, typer.Argument(metavar="HOST:PORT", help="The address of the voter.")]


def parse_address(word: str, default_port: int) -> str:
    """Return `host` or `host:port` as `host:port`. Raises `UsageError` if it is neither."""
    host, colon, port = word.strip().rpartition(":")
    if not colon:
        host = word.strip()
        port = str(default_port)
    is_valid_port = port.isdigit() and 0 < int(port) < 65_536
    if not is_valid_port or INVALID_HOST.search(host):
        raise UsageError(f"{word!r} is no address; write HOST:PORT")
    return f"{host}:{port}"


def parse_addresses(words: list[str], default_port: int) -> list[str]:
    """Return each `host` or `host:port` as `host:port`. Raises `UsageError` for any other word."""
    return [parse_address(word, default_port) for word in words]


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
    from redbroker.engine.storage_url import format_storage_name, url_with_voters
    from redbroker.features.quorum.creation import create

    if "://" not in voters:
        voters = ",".join(parse_addresses(voters.split(","), VOTER_PORT))
    url = url_with_voters(load_redis_settings(storage=None), voters)
    shards = [parse_addresses(copies.split(","), REDIS_PORT) for copies in shard]
    overwritable = parse_addresses(overwrite, REDIS_PORT)
    plan = run(create(load_redis_settings(url), shards, copies_min, overwrite=overwritable, new_voters=new_voters))
    if not plan.exists:
        log_change(load_redis_settings(url), "create cluster", voters=voters)
    if output is Format.JSON:
        warnings = [str(finding) for finding in plan.findings]
        print_json({"cluster_id": plan.state.cluster_id, "storage_url": format_storage_name(url), "warnings": warnings})
        return
    from redbroker.cli.cluster_view import render_findings

    if plan.findings:
        make_console().print(render_findings(plan.findings))
    print("the cluster exists already, with the same servers" if plan.exists else "created")
    warn_of_even_voter_count(len(plan.state.voters))
    print(f"for workers, apps and other commands: export REDBROKER_STORAGE_URL={format_storage_name(url)}")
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
    from redbroker.cli.cluster_view import build_status_json, render
    from redbroker.features.quorum.overview import read_overview

    settings = load_redis_settings(storage)
    if watching and output is Format.JSON:

        async def load_json() -> dict[str, Any]:
            return build_status_json(await read_overview(settings))

        run(watch(load_json, render=str, every_s=every_s, output=output))  # never returns; JSON needs no `render`
    elif watching:
        run(watch(lambda: read_overview(settings), render, every_s, output))  # never returns
    cluster_overview = run(read_overview(settings))
    if output is Format.JSON:
        print_json(build_status_json(cluster_overview))
    else:
        make_console().print(render(cluster_overview))
    if exit_code := assess_health(cluster_overview).code:
        raise typer.Exit(exit_code)


@app.command("add-copy")
def add_copy(
    shard: Shard,
    copy: Copy,
    overwrite: Annotated[bool, typer.Option("--overwrite", help="Its own data may be deleted.")] = False,
    storage: StorageOption = None,
) -> None:
    """Add an empty Redis server to a shard. It receives all data, and is then in sync."""
    from redbroker.features.quorum.copy_changes import add_copy

    address = parse_address(copy, REDIS_PORT)
    settings = load_redis_settings(storage)
    run(add_copy(settings, shard, address, overwrite=overwrite))
    log_change(settings, "add copy", shard=shard, copy=address)
    print(f"{address} is a copy of shard {shard}, and receives the data now; see: redbroker cluster status --watch")


@app.command("remove-copy")
def remove_copy(shard: Shard, copy: Copy, storage: StorageOption = None) -> None:
    """Remove a copy from a shard. Its server may be stopped when the command ends."""
    from redbroker.features.quorum.copy_changes import remove_copy

    address = parse_address(copy, REDIS_PORT)
    settings = load_redis_settings(storage)
    run(remove_copy(settings, shard, address))
    log_change(settings, "remove copy", shard=shard, copy=address)
    print(f"{address} is no longer a copy of shard {shard}; its server may be stopped")


@app.command()
def lead(shard: Shard, copy: Copy, storage: StorageOption = None) -> None:
    """Make a copy the master, for example before maintenance of the present one. No write is lost or rejected."""
    from redbroker.features.quorum.copy_changes import lead

    address = parse_address(copy, REDIS_PORT)
    settings = load_redis_settings(storage)
    run(lead(settings, shard, address))
    log_change(settings, "select master", shard=shard, copy=address)
    print(f"{address} is the master of shard {shard}")


@app.command()
def elect(
    shard: Shard,
    copy: Copy,
    accept_loss: Annotated[bool, typer.Option("--accept-loss", help="Acknowledged writes may be lost.")] = False,
    dry_run: DryRunOption = False,
    storage: StorageOption = None,
) -> None:
    """Make a copy the master that is not in sync. Only if no copy in sync will ever be back."""
    from redbroker.features.quorum.copy_changes import check_forced_election, elect

    address = parse_address(copy, REDIS_PORT)
    settings = load_redis_settings(storage)
    shard_state, _ = run(check_forced_election(settings, shard, address))
    other_in_sync_copies = [other for other in shard_state.in_sync if other != address]
    in_sync_copies = ", ".join(other_in_sync_copies) or "it"  # without others, the messages refer to the copy itself
    loss = f"{address} may lack acknowledged writes that {in_sync_copies} had, and they are lost then"
    if dry_run:
        print(f"dry run: {loss}")
        return
    if not accept_loss:
        raise UsageError(f"not done: {loss}; fix: start {in_sync_copies}, or add --accept-loss")
    run(elect(settings, shard, address))
    log_change(settings, "select master and accept loss", shard=shard, copy=address)
    print(f"{address} is the master of shard {shard}; acknowledged writes may be lost")


@app.command("pause-failover")
def pause_failover(storage: StorageOption = None) -> None:
    """Let the voters replace no master of a Redis Cluster. Do that before you move hash slots."""
    from redbroker.features.quorum.failover_pause import pause_failover

    settings = load_redis_settings(storage)
    run(pause_failover(settings))
    log_change(settings, "pause failover")
    print("failovers are paused; when the slots have moved: redbroker cluster resume-failover")


@app.command("resume-failover")
def resume_failover(
    accept_loss: Annotated[
        bool, typer.Option("--accept-loss", help="Do not wait. Records of the moved slots may be lost.")
    ] = False,
    storage: StorageOption = None,
) -> None:
    """Wait up to a minute until all copies have the moved slots, and then let the voters replace masters again."""
    from redbroker.features.quorum.failover_pause import resume_failover

    settings = load_redis_settings(storage)
    run(resume_failover(settings, accept_loss=accept_loss))
    log_change(settings, "resume failover and accept loss" if accept_loss else "resume failover")
    print("failovers are resumed")


@app.command("copies-min")
def copies_min(
    number: Annotated[int, typer.Argument(metavar="NUMBER", min=1, help="2 if there are three copies.")],
    storage: StorageOption = None,
) -> None:
    """Set how many copies stay in sync. With fewer, writes with acks=all stop."""
    from redbroker.features.quorum.copy_changes import set_copies_min

    settings = load_redis_settings(storage)
    run(set_copies_min(settings, number))
    log_change(settings, "set copies-min", number=number)
    print(f"writes with acks=all need {number} {'copy' if number == 1 else 'copies'} in sync")


@app.command("add-voter")
def add_voter(voter: Voter, storage: StorageOption = None) -> None:
    """Add a running voter."""
    from redbroker.features.quorum.voter_changes import add_voter

    address = parse_address(voter, VOTER_PORT)
    settings = load_redis_settings(storage)
    state = run(add_voter(settings, address))
    log_change(settings, "add voter", voter=address)
    print(f"{address} is a voter")
    print_voters(state)


@app.command("remove-voter")
def remove_voter(voter: Voter, storage: StorageOption = None) -> None:
    """Remove a voter, also one that is lost."""
    from redbroker.features.quorum.voter_changes import remove_voter

    address = parse_address(voter, VOTER_PORT)
    settings = load_redis_settings(storage)
    state = run(remove_voter(settings, address))
    log_change(settings, "remove voter", voter=address)
    print(f"{address} is no longer a voter; it may be stopped")
    print_voters(state)


def print_voters(state: QuorumState) -> None:
    """Print the addresses of the current voters, with the advice to put them into `storage_url`.

    That can wait until the next restart: running workers keep using the voters that they know.
    """
    voters = list(state.voters.values())
    print(f"at the next restart of workers and apps, change the voters in storage_url to {','.join(voters)}")
    warn_of_even_voter_count(len(voters))


def warn_of_even_voter_count(voter_count: int) -> None:
    """Print advice if the number of voters is even: one voter less would survive as many failures."""
    if voter_count % 2 == 0:
        print(f"use an odd number of voters: of {voter_count}, no more may fail than of {voter_count - 1}")
