"""Records that were deleted before a group has read them, soon will be, or stay for a group that does not run.

Also deleted dead letters, and expired offsets.
"""

from typing import TYPE_CHECKING

from redbroker.admin.reports.problem_rows import Problem, Severity, Subject, build_problem
from redbroker.admin.reports.problems.subjects import advise_retiring, fingerprint_today, get_subject
from redbroker.admin.wording import format_duration, format_size
from redbroker.base.command_lines import format_command
from redbroker.base.units import format_count
from redbroker.engine.groups.deleted_unread import DEAD_LETTERS, EXPIRED, LEFT, SKIPPED, UNCOMMITTED, UNREAD

if TYPE_CHECKING:
    from redbroker.admin.reports.expiring import Expiring, Held
    from redbroker.admin.reports.service_facts import ServiceFacts
    from redbroker.engine.groups.deleted_unread import MissedRecords


def find_unread_problems(facts: ServiceFacts) -> list[Problem]:
    """Return a problem for each group and topic with such records."""
    describers = {
        UNREAD: _describe_missed,
        LEFT: _describe_missed,
        UNCOMMITTED: _describe_uncommitted,
        DEAD_LETTERS: _describe_dead_letters,
        SKIPPED: _describe_skipped,
        EXPIRED: _describe_expired_offsets,
    }
    problems = [describers[missed.loss](facts, missed) for missed in facts.deleted_unread if missed.loss in describers]
    for name, group in facts.groups.items():
        for topic, expiring in group.expiring.items():
            if topic in facts.topics:
                problems.append(_describe_expiring(facts, name, topic, expiring))
        for topic, held in group.held.items():
            if topic in facts.topics and _is_deserted(facts, name, topic):
                problems.append(_describe_held(facts, name, topic, held))
    return problems


def _describe_missed(facts: ServiceFacts, missed: MissedRecords) -> Problem:
    """Return the problem of records that retention has deleted before a group or queue had finished them."""
    group = missed.group
    subject = get_subject(facts, group)
    records = _format_loss(missed, _get_noun(subject))
    ago = _format_age(facts, missed)
    verb = "finished" if subject == "queue" else "committed"
    effect = f"Retention has deleted what it had not {verb}, most recently {ago} ago."
    if missed.had_members and not missed.is_exact:
        claim = "may have missed"
        effect += " It was running, and can still handle what it had fetched by then. The rest is lost."
        remedy = "Check which were handled before you send any again, or they run twice."
    else:
        claim = "has missed"
        remedy = "Send again what is needed."
        if not missed.is_exact:
            effect += " It may have fetched some of that in time."
    remedy += f" To lose no more, read sooner, or raise {_name_limit(facts, missed)}."
    if _is_deserted(facts, group, missed.topic):
        remedy += advise_retiring(facts, [(group, missed.topic)])
    return build_problem(
        "deleted_unread",
        _rate_loss(facts, missed),
        subject,
        group,
        detail=f"{missed.topic}:left" if missed.loss == LEFT else missed.topic,
        sentence=f"{subject.capitalize()} {group} {claim} {records} of {missed.topic}",
        effect=effect,
        remedy=remedy,
        since_ms=missed.since_ms,
        count=missed.records,
        readers=[(group, missed.topic)],
        fingerprint=f"{missed.since_ms}+{missed.records}",
    )


def _name_limit(facts: ServiceFacts, missed: MissedRecords) -> str:
    """Return the limit that has deleted the records. A retention on a queue's topic would delete unfinished jobs."""
    queue = facts.priorities.get(missed.topic, missed.topic)
    if queue in facts.queues and queue != missed.group:
        return f"`keep` of the queue {queue}"
    return f"the retention of {missed.topic}"


def _rate_loss(facts: ServiceFacts, missed: MissedRecords) -> Severity:
    """Return the severity of a loss. Without members, the group may have been a look into the topic, or retired."""
    if missed.had_members:
        return "critical"
    has_returned = missed.group in facts.groups and not _is_deserted(facts, missed.group, missed.topic)
    return "info" if missed.loss == LEFT and not has_returned else "warning"


def _describe_uncommitted(facts: ServiceFacts, missed: MissedRecords) -> Problem:
    return build_problem(
        "deleted_unread",
        "warning",
        "group",
        missed.group,
        detail=f"{missed.topic}:uncommitted",
        sentence=f"Group {missed.group} may have missed {_format_loss(missed, 'message')} of {missed.topic}",
        effect="Retention has deleted them in partitions where it had never committed.",
        remedy="If it begins at the end, or needs no commits, dismiss this with --always. Otherwise send them again.",
        since_ms=missed.since_ms,
        count=missed.records,
        readers=[(missed.group, missed.topic)],
        fingerprint=f"{missed.since_ms}+{missed.records}",
    )


def _describe_skipped(facts: ServiceFacts, missed: MissedRecords) -> Problem:
    return build_problem(
        "skipped_records",
        "warning",
        "group",
        missed.group,
        detail=missed.topic,
        sentence=f"Group {missed.group} may have skipped {_format_loss(missed, 'message')} of {missed.topic}",
        effect="They arrived in partitions where it had never committed, and its next consumer began after them.",
        remedy="To skip no more, set auto.offset.reset=earliest. Send again what is needed, and dismiss this problem.",
        since_ms=missed.since_ms,
        count=missed.records,
        readers=[(missed.group, missed.topic)],
        fingerprint=f"{missed.since_ms}+{missed.records}",
    )


def _describe_dead_letters(facts: ServiceFacts, missed: MissedRecords) -> Problem:
    return build_problem(
        "deleted_unread",
        "warning",
        "topic",
        missed.topic,
        sentence=f"Retention has deleted {_format_loss(missed, 'open dead letter')} of {missed.topic}",
        effect=f"That work was neither resent nor dismissed. The last deletion was {_format_age(facts, missed)} ago.",
        remedy="Send again what is needed, and dismiss this problem. To have more time, raise the topic's retention.",
        since_ms=missed.since_ms,
        count=missed.records,
        fingerprint=f"{missed.since_ms}+{missed.records}",
    )


def _describe_expired_offsets(facts: ServiceFacts, missed: MissedRecords) -> Problem:
    return build_problem(
        "deleted_unread",
        "warning",
        "group",
        missed.group,
        detail=f"{missed.topic}:offsets",
        sentence=f"Group {missed.group} has lost its position in {missed.topic}",
        effect=(
            f"Its offsets expired {_format_age(facts, missed)} ago, with {_format_loss(missed, 'message')} unread."
            " Without offsets, it begins like a new group, and what retention deletes is not counted."
        ),
        remedy=(
            "If it is still needed, let it read from the earliest offset, which can repeat messages, and send again"
            " what is deleted. In any case, dismiss this problem."
        ),
        since_ms=missed.since_ms,
        count=missed.records,
        readers=[(missed.group, missed.topic)],
        fingerprint=f"{missed.since_ms}+{missed.records}",
    )


def _describe_expiring(facts: ServiceFacts, group: str, topic: str, expiring: Expiring) -> Problem:
    subject = get_subject(facts, group)
    when = f"in about {format_duration(expiring.left_s)}" if expiring.left_s >= 1 else "at any moment"
    records = format_count(expiring.records, _get_noun(subject))
    raising = f", or raise {expiring.config}"
    fix = format_command("topic config", topic, options=["--set", f"{expiring.config}={expiring.raised_limit}"])
    if expiring.config == "retention.ms" and any(topic in other.kept_topics for other in facts.groups.values()):
        # A retention that is set would also delete what handlers and streams have yet to handle.
        raising = ""
        fix = ""
    remedy = f"Let it catch up{raising}."
    if _is_deserted(facts, group, topic):
        retiring = advise_retiring(facts, [(group, topic)])
        remedy = f"{retiring} To keep the {_get_noun(subject)}s, start it{raising}.".lstrip()
    return build_problem(
        "deleted_soon",
        "warning",
        subject,
        group,
        detail=topic,
        sentence=f"{subject.capitalize()} {group} will soon miss {_get_noun(subject)}s of {topic}",
        effect=f"It is {records} behind, and {expiring.config} can delete the oldest {when}.",
        remedy=remedy,
        fix=fix,
        since_ms=facts.now_ms - round(expiring.warned_s * 1000) if expiring.left_s >= 1 else None,
        count=expiring.records,
        readers=[(group, topic)],
        fingerprint=fingerprint_today(facts),
    )


def _describe_held(facts: ServiceFacts, group: str, topic: str, held: Held) -> Problem:
    """Return the problem of a group without readers whose records will fill Redis. It returns when they double."""
    return build_problem(
        "stopped",
        "warning",
        "group",
        group,
        detail=f"{topic}:held",
        sentence=f"Group {group} keeps about {format_size(held.nbytes)} of {topic} from being deleted",
        effect=(
            f"It does not read the topic now, and has yet to handle {format_count(held.records, 'message')}, the"
            f" oldest from {format_duration(held.age_s)} ago. Retention keeps them and all new ones, without a limit."
        ),
        remedy=f"Start it.{advise_retiring(facts, [(group, topic)])}",
        since_ms=facts.now_ms - round(held.age_s * 1000),
        count=held.records,
        readers=[(group, topic)],
        fingerprint=f"{held.nbytes.bit_length()} bits",
    )


def _is_deserted(facts: ServiceFacts, group: str, topic: str) -> bool:
    """Return whether a group exists, and has no member that reads this topic."""
    return group in facts.groups and not any(topic in member.topics for member in facts.groups[group].members)


def _get_noun(subject: Subject) -> str:
    return "job" if subject == "queue" else "message"


def _format_loss(missed: MissedRecords, noun: str) -> str:
    records = format_count(missed.records, noun)
    return records if missed.is_exact else f"up to {records}"


def _format_age(facts: ServiceFacts, missed: MissedRecords) -> str:
    return format_duration(max(0, facts.now_ms - missed.last_ms) / 1000)
