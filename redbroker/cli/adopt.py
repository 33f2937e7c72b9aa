"""`redbroker cluster adopt`: a running system passes to voters, without a stop."""

from typing import Annotated

import typer

from redbroker.base.errors import UsageError
from redbroker.cli.output import print_result
from redbroker.cli.running import load_redis_settings, run
from redbroker.cli.shared import Format, FormatOption, log_change

AFTER_BEGIN = """\
The voters note which masters Redis selects. Writes with acks=all wait for all copies until the last step.
Next:
  1. Restart all workers and apps, one after the other, with
       REDBROKER_STORAGE_URL={voters}
  2. Let the voters select the masters: run this command again with --finish"""
AFTER_FINISH = """The voters select the masters now. To go back, run this command again with --back."""
RESTART_SERVERS = """
Next: restart the Redis servers, one after the other, with this on the command line:
  --replicaof 127.0.0.1 1
Then a server that starts follows no other before a voter orders it.
  1. The replicas: {replicas}. Wait each time until `redbroker cluster status` shows all copies in sync.
  2. The master: {master}. First move its role: redbroker cluster lead 0 {next}
Until then, keep `appendfsync always`, so that a restarted master has all its records."""
AFTER_BACK = """Redis selects the masters again, as before --finish.
Next:
  1. Restart all workers and apps, one after the other, with
       REDBROKER_STORAGE_URL={old}
  2. Remove `--replicaof 127.0.0.1 1` from the command lines of the Redis servers, if you have added it.
  3. Stop the voters, and delete their folders."""


def command(
    url: Annotated[str, typer.Argument(metavar="URL", help="The storage URL that workers use now.")],
    voters: Annotated[str, typer.Option("--voters", metavar="H:P,H:P,H:P", help="All voters: three, or five.")],
    finish: Annotated[bool, typer.Option("--finish", help="Let the voters select the masters.")] = False,
    back: Annotated[bool, typer.Option("--back", help="Let Redis or Sentinel select the masters again.")] = False,
    copies_min: Annotated[
        int, typer.Option("--copies-min", min=1, help="With fewer copies in sync, writes with acks=all stop.")
    ] = 2,
    output: FormatOption = Format.TEXT,
) -> None:
    """Let voters select the masters of a running system: Sentinel, a Redis Cluster, or a master with replicas.

    Without --finish, the voters only note what Redis selects. Each step can be repeated.
    """
    from redbroker.engine.storage_url import format_storage_name, url_with_voters
    from redbroker.features.quorum import adoption

    if finish and back:
        raise UsageError("--finish and --back exclude each other")
    old_settings = load_redis_settings(url)
    voters_url = url_with_voters(old_settings, voters)
    voter_settings = load_redis_settings(voters_url)
    if finish:
        step = "finish"
        state = run(adoption.finish(old_settings, voter_settings))
        instructions = AFTER_FINISH
        shard = state.shards[0]
        replicas = [copy for copy in shard.copies if copy != shard.master]
        if replicas and not state.redis_cluster:
            instructions += RESTART_SERVERS.format(replicas=" ".join(replicas), master=shard.master, next=replicas[0])
    elif back:
        step = "back"
        state = run(adoption.go_back(old_settings, voter_settings))
        instructions = AFTER_BACK.format(old=format_storage_name(url))
    else:
        step = "begin"
        state = run(adoption.adopt(old_settings, voter_settings, copies_min))
        instructions = AFTER_BEGIN.format(voters=format_storage_name(voters_url))
    log_change(old_settings if back else voter_settings, "adopt", step=step)
    print_result(output, instructions, {"cluster_id": state.cluster_id, "elections_by_redis": state.elections_by_redis})
