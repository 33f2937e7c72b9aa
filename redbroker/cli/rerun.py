"""Does the work of `redbroker group rerun`: asks, and sends one record to one group again."""

from typing import TYPE_CHECKING

from redbroker.admin.dead_letters.reruns import INBOX_NOTE, Rerun, plan_rerun, rerun
from redbroker.admin.lookups import find_topic
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.repeats import Findings, check_reruns
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.logs import escape_controls
from redbroker.cli.dlq_shared import parse_position, report_findings
from redbroker.cli.output import print_result
from redbroker.cli.running import build_connection, open_kafka_port, run
from redbroker.cli.shared import Format, confirm, print_note, run_with_cluster
from redbroker.engine.interface import require_redis

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.settings.config import Settings


def confirm_and_rerun(
    settings: Settings,
    group: str,
    topic_name: str,
    position: str,
    *,
    force: bool,
    output: Format,
    yes: bool,
    dry_run: bool,
) -> None:
    """Ask whether to run the record at `PARTITION:OFFSET` again for a group, send it, and print the result."""
    partition, offset = parse_position(position, noun="record")

    async def load_plan(cluster: Cluster) -> tuple[Rerun, Findings]:
        topic = await find_topic(cluster, topic_name)
        plan = await plan_rerun(cluster, group, topic, partition, offset)
        name = plan.route.group  # differs after a rename
        findings = await check_reruns(cluster, [name], topic, partition, plan.record, may_read=cluster.is_readable)
        return plan, findings[name]

    plan, findings = run_with_cluster(settings, load_plan)
    report_findings(findings, allows_repeats=force)
    print_note(escape_controls(plan.route.note))
    print_note(INBOX_NOTE)
    target = plan.route.topic
    details = {"group": group, "topic": topic_name, "partition": partition, "offset": offset, "target": target}
    sentence = f"run {plan.position} again for the group {group} ({target})"
    if not confirm(sentence, yes=yes, dry_run=dry_run, output=output, details=details):
        return
    run(_send(settings, plan))
    print_result(output, escape_controls(f"sent {plan.position} to the group {group} ({target})"), details)


async def _send(settings: Settings, plan: Rerun) -> None:
    """Connect, and send the record: over Redis, or through the Kafka port."""
    if settings.bootstrap_server is None:
        async with build_connection(settings) as connection:
            await rerun(OverRedis(require_redis(connection.engine), ADMIN_EXTENSIONS), connection, plan)
    else:
        async with open_kafka_port(settings) as port:
            await rerun(port, None, plan)
