"""The steps of `redbroker group rename`: the preview, the question, and the change."""

from functools import partial
from typing import TYPE_CHECKING

from redbroker.admin.dead_letters.senders import PortSender, RedisSender
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.renaming.moving import rename_group
from redbroker.admin.renaming.plan import RenamePlan, plan_rename
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.command_lines import format_command
from redbroker.base.logs import escape_controls
from redbroker.base.units import format_count
from redbroker.cli.output import print_result
from redbroker.cli.running import build_connection, open_kafka_port, run
from redbroker.cli.shared import Format, confirm, print_note, run_with_cluster
from redbroker.engine.interface import require_redis

if TYPE_CHECKING:
    from redbroker.settings.config import Settings


def confirm_and_rename(
    settings: Settings, old: str, new: str, *, retries_only: bool, output: Format, yes: bool, dry_run: bool
) -> None:
    """Ask whether the group `new` is to continue where `old` has stopped, rename it, and print the outcome."""
    load_plan = partial(plan_rename, old=old, new=new, retries_only=retries_only)
    preview = run_with_cluster(settings, load_plan)
    if retries_only and preview.moves:
        print_note("only handlers of `subscribe` read retry topics. If the new group is stopped, check that it has one")
    sentence = f"give group {new} {_describe(preview, preview.retry_count)} of group {old}"
    details = _summarize(preview, preview.retry_count)
    if not confirm(sentence, yes=yes, dry_run=dry_run, output=output, details=details):
        return

    async def plan_and_rename() -> tuple[RenamePlan, int]:
        """Plan again, because the old group may have run while the question was open."""
        if settings.bootstrap_server is None:
            async with build_connection(settings) as connection:
                cluster = OverRedis(require_redis(connection.engine), ADMIN_EXTENSIONS)
                plan = await load_plan(cluster)
                return plan, await rename_group(cluster, plan, partial(RedisSender, connection, ADMIN_EXTENSIONS))
        async with open_kafka_port(settings) as port:
            plan = await load_plan(port)
            return plan, await rename_group(port, plan, partial(PortSender, port))

    plan, moved_count = run(plan_and_rename())
    outcome = f"group {new} has got {_describe(plan, moved_count)} of group {old}"
    print_result(output, escape_controls(outcome), _summarize(plan, moved_count))
    if not retries_only:
        print_note("configs and ACLs are not copied: if the old group has any, set them for the new name")
        deletion = format_command("group delete", old, options=["--retry-topics"])
        print_note(escape_controls(f"start the service with the new name. To delete the old group, run `{deletion}`"))


def _describe(plan: RenamePlan, retry_count: int) -> str:
    """Return for example `3 offsets (orders) and 2 waiting retry records`."""
    retries = format_count(retry_count, "waiting retry record")
    if not plan.offsets:
        return retries
    topic_names = sorted({partition.topic for partition in plan.offsets})
    return f"{format_count(len(plan.offsets), 'offset')} ({', '.join(topic_names)}) and {retries}"


def _summarize(plan: RenamePlan, retry_count: int) -> dict[str, object]:
    """Return the JSON of a preview or an outcome."""
    offsets = [
        {"topic": topic, "partition": partition, "offset": offset}
        for (topic, partition), offset in plan.offsets.items()
    ]
    return {"from": plan.old, "to": plan.new, "offsets": offsets, "retries": retry_count}
