"""The actions of a person: commands through the Kafka port, and the console."""

import re
from functools import partial

from tests.support.command import command
from tests.system.permissions.actions import (
    Action,
    Outcome,
    get_topics,
    to_cancel,
    to_read,
    to_see,
    to_write,
)
from tests.system.permissions.grants import Grants, on_group, on_topics
from tests.system.permissions.scene import SET_IDS
from tests.system.permissions.stage import ADDRESS, Stage

RUNNING_SET = f"a.jobs:{SET_IDS['running_set']}"


def run_command(line: str, needed: Grants, *, queue: str = "a.jobs", changes: bool = True) -> Action:
    def perform(stage: Stage) -> Outcome:
        result = command("--bootstrap-server", ADDRESS, *line.format_map(stage.ids).split(" "))
        return Outcome(result.code == 0, result.out + result.err)

    return Action(line, queue, to_see(queue) | needed, perform, changes=changes)


def redrive_with_stray_letter(needed: Grants) -> Action:
    """Return the redrive of team b. It has succeeded if it has sent the two dead letters that are its own."""
    action = run_command("queue redrive b.jobs --yes", needed, queue="b.jobs")

    def perform(stage: Stage) -> Outcome:
        output = action.perform(stage).output
        return Outcome("2 to b.jobs" in output, output)

    return action._replace(perform=perform, is_whole=False)


def list_commands() -> list[Action]:
    name = "a.jobs"
    look = partial(run_command, changes=False)
    to_delete = on_topics("delete", *get_topics(name), "a.jobs.dlq") | on_group("delete", name)
    to_redrive_a = on_topics("read write", "a.jobs.dlq") | to_write(name)
    to_redrive_b = on_topics("read write", "b.jobs.dlq") | on_topics("write", "b.jobs")
    jobs = ("waiting", "low", "yearly", "{retrying}", "{delayed}")
    return [
        look("queue list --format json", frozenset()),
        look("queue describe a.jobs --format json", frozenset()),
        look(f"queue describe a.jobs --set {RUNNING_SET} --format json", to_read(name)),
        run_command(f"queue cancel a.jobs {RUNNING_SET} --yes", to_cancel(name)),
        look("queue jobs a.jobs --format json", to_read(name)),
        look("trace secret-of-a --values --format json", to_read(name)),
        look("queue delete a.jobs --dry-run", to_delete),
        *(run_command(f"queue cancel a.jobs {job} --yes", to_cancel(name)) for job in jobs),
        run_command("queue cancel a.jobs a.jobs.high:0:0 --yes", to_cancel(name)),
        *(run_command(f"queue run a.jobs {job}", to_cancel(name) | to_write(name)) for job in jobs[1:]),
        run_command("queue pause a.jobs", on_group("alter_configs", name)),
        run_command("queue resume b.jobs", on_group("alter_configs", "b.jobs"), queue="b.jobs"),
        run_command("queue empty a.jobs --yes", to_cancel(name)),
        run_command("queue delete a.jobs --yes", to_delete),
        run_command("queue redrive a.jobs --yes", to_redrive_a)._replace(is_whole=False),
        redrive_with_stray_letter(to_redrive_b),
        run_command("dlq retry a.jobs.dlq --all --yes", to_redrive_a)._replace(is_whole=False),
        run_command("dlq dismiss a.jobs.dlq --all --yes", on_topics("read write", "a.jobs.dlq")),
        run_command("group seek a.jobs --to start --yes", to_cancel(name)),
        run_command("group seek a.jobs --to end --yes", to_cancel(name)),
        run_command("group delete a.jobs --yes", on_group("delete", name)),
        run_command("topic trim a.jobs --before end --yes", on_topics("delete", name)),
        run_command("topic delete a.jobs.low --yes", on_topics("delete", "a.jobs.low")),
    ]


def use_console(path: str, needed: Grants, form: dict[str, str] | None = None, *, queue: str = "a.jobs") -> Action:
    def perform(stage: Stage) -> Outcome:
        fields = form
        if form is not None and path.startswith("/group/delete"):  # confirm the losses that its question names
            question = stage.run(stage.ask_console(path, None)).text
            fields = form | {"losses": " ".join(re.findall(r'name="losses" value="(.*?)"', question))}
        response = stage.run(stage.ask_console(path, fields))
        return Outcome(response.status_code < 400, response.text)

    name = " ".join(["console", path, *(form or {}).values()])
    return Action(name, queue, to_see(queue) | needed, perform, changes=form is not None)


def list_console_actions() -> list[Action]:
    name = "a.jobs"
    page = "/queues/a.jobs"
    to_resend = on_topics("read", "a.jobs.dlq") | on_topics("write", name)
    to_resend_b = on_topics("read", "b.jobs.dlq") | on_topics("write", "b.jobs")
    return [
        use_console("/queues", frozenset()),
        use_console(page, frozenset()),
        use_console(f"{page}?set={RUNNING_SET}", to_read(name)),
        use_console(page, to_cancel(name), {"change": "cancel", "job": RUNNING_SET}),
        use_console("/trace?value=retrying&values=1", frozenset()),
        *(use_console(f"{page}?state={state}", to_read(name)) for state in ("waiting", "retrying", "delayed")),
        use_console(page, on_group("alter_configs", name), {"change": "pause"}),
        use_console("/queues/b.jobs", on_group("alter_configs", "b.jobs"), {"change": "resume"}, queue="b.jobs"),
        *(use_console(page, to_cancel(name), {"change": "cancel", "job": job}) for job in ("low", "yearly")),
        use_console(page, to_cancel(name) | to_write(name), {"change": "run", "job": "low"}),
        use_console("/dead-letters/a.jobs.dlq/resend", to_resend, {"next": "0", "ends": "2"}),
        use_console("/dead-letters/b.jobs.dlq/resend", to_resend_b, {"next": "0", "ends": "3"}, queue="b.jobs"),
        use_console("/dead-letters/a.jobs.dlq/dismiss", on_topics("read write", "a.jobs.dlq"), {"letter-0:1": "on"}),
        use_console("/group/delete?name=a.jobs", on_group("delete", name), {}),
    ]
