"""Says before a repair what is known about its records, and whether it would make a group handle one twice.

The commands and the console ask this first. `resend` and `rerun` themselves send whatever they are given.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from redbroker.admin.dead_letters.letters import DeadLetter, load_letter_states, read_dead_letters, resolve_span
from redbroker.admin.records.nearest import read_nearest_record
from redbroker.admin.trace.copy_reader import CopyReader
from redbroker.admin.trace.evidence import Evidence, load_evidence
from redbroker.admin.trace.lines import Outcome, RecordPosition
from redbroker.admin.trace.outcomes import (
    STREAM_WARNING,
    explain_kept,
)
from redbroker.admin.trace.record_kinds import classify_record
from redbroker.admin.trace.timeline import build_lines
from redbroker.base.errors import KafkaError
from redbroker.base.retry_topics import KEPT_HEADER

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.dead_letters.resending import Selection
    from redbroker.admin.trace.record_kinds import Copy
    from redbroker.engine.metadata.topic import Topic
    from redbroker.wire.records import Record

CHECKED_MAX = 100
"""So many dead letters of one repair are traced."""
UNFINISHED_STATES = ("waiting", "running", "delayed", "retrying")
CORRECTION_WARNING = "If its value was corrected, an inbox takes the original for a new event, and does not skip it."
ORDER_WARNING = "A record that runs again comes after the later records of its key, and can overwrite their results."
PART_WARNING = "Results can come twice: only a part of the record has failed, but a corrected value replaces all of it."


@dataclass(slots=True)
class Findings:
    """What the user must know before a repair. All strings are sentences."""

    notes: list[str] = field(default_factory=list)
    repeats: list[str] = field(default_factory=list)
    """Why a group would handle a record twice. Send only if the user insists."""
    open_letter: RecordPosition | None = None
    """An open dead letter of a record that is to run again."""
    has_open_repeat: bool = False
    """Whether one of `repeats` is about an open dead letter, which the user can dismiss instead."""

    @property
    def refusal(self) -> str:
        """Why another repair is the right one, with the way out, or nothing. Insisting does not help."""
        letter = self.open_letter
        if letter is None:
            return ""
        return (
            f"It has the open dead letter {letter}, which would stay open. Fix: send that one back, with"
            f" `redbroker dlq retry {letter.topic} {letter.partition}:{letter.offset}`, or dismiss it first."
        )


async def _load_evidence(cluster: Cluster, copies: list[Copy], may_read: Callable[[str], bool]) -> Evidence:
    """Load the progress of groups and the states of dead letters for some records. Raises KafkaError.

    `copies` are stored forms of these records, such as dead letters. A trace would find their other forms by a search.
    Here, two kinds are read directly: originals that a group has not committed, and records that were resent.
    """
    evidence = await load_evidence(cluster, copies, may_read)
    more_copies = await _read_uncommitted_originals(cluster, evidence)
    more_copies += await _read_resent_copies(cluster, evidence, may_read)
    if not more_copies:
        return evidence
    return await load_evidence(cluster, evidence.copies + more_copies, may_read)


async def _read_uncommitted_originals(cluster: Cluster, evidence: Evidence) -> list[Copy]:
    """Return the stored originals of dead letters, except those that their groups are known to have committed."""
    originals = set()
    for letter in evidence.copies:
        name, partition, offset = letter.original.position
        progress = evidence.progress.get(name, {}).get(letter.group)  # only topics that the user may read have some
        if letter.kind == "dead letter" and progress and offset >= progress.commits.get((name, partition), 0):
            originals.add(letter.original)
    copies = []
    for original in originals:
        name, partition, offset = original.position
        topic = cluster.get_topics().get(name)
        if topic is None or partition >= topic.partitions:
            continue
        if record := await read_nearest_record(cluster, topic, partition, offset, step=1):
            copies.append(classify_record(topic, partition, record))
    return [copy for copy in copies if copy.original in originals]  # the topic may be a new one with the same name


async def _read_resent_copies(cluster: Cluster, evidence: Evidence, may_read: Callable[[str], bool]) -> list[Copy]:
    """Search the original topics for the records that a resend of the dead letters in `evidence` has appended."""
    originals = {copy.original for copy in evidence.copies if evidence.letter_states.get(copy.position) == "resent"}
    if not originals:
        return []
    names = {original.position.topic for original in originals}
    topics = [topic for name, topic in cluster.get_topics().items() if name in names and may_read(name)]
    reader = CopyReader(cluster, originals)
    await reader.read_topics(topics)
    return reader.copies


def _warn_of_order(copies: Sequence[Copy]) -> list[str]:
    """Return the warning about the order if one of these records has a key, and otherwise nothing."""
    return [ORDER_WARNING] if any(copy.record.key for copy in copies) else []


def _describe_failed_check(error: KafkaError) -> str:
    return f"It is not known whether this repeats an earlier repair: {error.code.name}."


# --- any single record ----------------------------------------------------------------------------------------------


async def check_reruns(
    cluster: Cluster,
    groups: Sequence[str],
    topic: Topic,
    partition: int,
    record: Record,
    *,
    may_read: Callable[[str], bool],
) -> dict[str, Findings]:
    """Return for each group what the user must know before a record runs again for it. This changes nothing."""
    copy = classify_record(topic, partition, record)
    try:
        evidence = await _load_evidence(cluster, [copy], may_read)
    except KafkaError as error:
        return {group: Findings([_describe_failed_check(error), *_warn_of_order([copy])]) for group in groups}
    lines = build_lines(cluster, evidence)
    outcomes = {outcome.group: outcome for line in lines for outcome in line.outcomes}
    return {group: _judge_rerun(copy, outcomes.get(group, Outcome(group, "unknown")), evidence) for group in groups}


def _judge_rerun(copy: Copy, outcome: Outcome, evidence: Evidence) -> Findings:
    """Return what the user must know before the record `copy` is sent again to only the group of `outcome`.

    `outcome` is what has become of it in that group. `notes` only inform, `repeats` need the user to insist, and
    `open_letter` refuses the rerun, because that dead letter should be resent instead.
    """
    group = outcome.group
    findings = Findings([f"In the group {group}, the state of {copy.position} is: {outcome.state}."])
    if outcome.detail:
        findings.notes.append(outcome.detail)
    findings.notes += _warn_of_order([copy])
    if outcome.resend_command:
        findings.notes.append(f"After a rerun, it still counts as skipped. Better use `{outcome.resend_command}`.")
    letter = outcome.dead_letter
    is_open = letter is not None and evidence.letter_states[letter] == "open"
    if is_open and outcome.repair == "rerun":  # a resend of the dead letter would not repair this record
        findings.notes.append(f"Its dead letter {letter} names another record, and stays open. Dismiss it afterwards.")
    elif is_open:
        findings.open_letter = letter
    if outcome.state in UNFINISHED_STATES:
        findings.repeats.append(f"The group {group} has not finished {copy.position}, so it would handle it twice.")
    elif letter and evidence.letter_states[letter] == "resent":
        findings.repeats.append(f"Its dead letter {letter} was resent before. {CORRECTION_WARNING}")
    return findings


# --- dead letters ---------------------------------------------------------------------------------------------------


async def check_resend(
    cluster: Cluster, topic: Topic, selection: Selection, *, may_read: Callable[[str], bool]
) -> Findings:
    """Return what the user must know before the selected dead letters are resent. This changes nothing."""
    letter_states = await load_letter_states(cluster, topic)
    findings = Findings()
    unsent_letters: list[DeadLetter] = []
    span = await resolve_span(cluster, topic, selection.positions)
    async for dead_letter in read_dead_letters(cluster, topic, span):
        state = letter_states[dead_letter.partition].get_state(dead_letter.record.offset)
        if not selection.includes(dead_letter) or (state != "open" and not selection.again):
            continue
        name = f"{topic.name}:{dead_letter.partition}:{dead_letter.record.offset}"
        if warning := _explain_repeated_results(dead_letter, selection):
            findings.notes.append(f"Take care with {name}. {warning}")
        if state == "resent":
            findings.repeats.append(f"The dead letter {name} was resent before.")
            continue
        if state == "dismissed":
            findings.notes.append(f"The dead letter {name} was dismissed.")
        unsent_letters.append(dead_letter)
        # Dead letters that the user has named are all read, for the findings above.
        if len(unsent_letters) > CHECKED_MAX and not selection.positions:
            break
    if len(unsent_letters) > CHECKED_MAX:
        findings.notes.append(
            f"Only {CHECKED_MAX} dead letters were checked for earlier repairs of their records. That matters only if"
            " you have also handled these records in another way, such as `group rerun`."
        )
    copies = [classify_record(topic, letter.partition, letter.record) for letter in unsent_letters[:CHECKED_MAX]]
    findings.notes += _warn_of_order(copies)
    try:
        evidence = await _load_evidence(cluster, copies, may_read)
    except KafkaError as error:
        findings.notes.append(_describe_failed_check(error))
        return findings
    _add_repetitions(cluster, findings, copies, evidence)
    sends_only_parts = selection.corrected is None and all(map(_is_failed_part, unsent_letters))
    reaches_all_groups = not selection.only_failed_group and not sends_only_parts
    if reaches_all_groups:
        findings.notes += _describe_open_elsewhere(topic, evidence)
    return findings


def _is_failed_part(dead_letter: DeadLetter) -> bool:
    """Return whether only one of the records has failed into which a stream application has turned the original."""
    return dead_letter.target != dead_letter.history.topic


def _explain_repeated_results(dead_letter: DeadLetter, selection: Selection) -> str:
    """Return a sentence if a stream application can repeat results when a dead letter is resent, or nothing."""
    reason_to_keep = dict(dead_letter.record.headers).get(KEPT_HEADER)
    if reason_to_keep and selection.positions:  # it is left out unless it is named
        return explain_kept(reason_to_keep)
    if _is_failed_part(dead_letter) and selection.corrected is not None:
        return PART_WARNING
    return ""


def _add_repetitions(cluster: Cluster, findings: Findings, letters: Sequence[Copy], evidence: Evidence) -> None:
    """Add to `findings` where a resend of these dead letters would make a group handle a record twice.

    That is so if the group has got the record in another way since, or still gets it: this goes into `repeats`. If it
    is only possible, one note names all dead letters with the same reason for doubt.
    """
    lines = build_lines(cluster, evidence)
    outcomes = {(line.origin, outcome.group): outcome for line in lines for outcome in line.outcomes}
    groups = {copy.position: copy.group for copy in evidence.copies}  # with their names after a rename
    positions_by_doubt: defaultdict[str, list[RecordPosition]] = defaultdict(list)
    for letter in letters:
        letter = letter._replace(group=groups.get(letter.position, letter.group))
        origin = letter.original.position
        outcome = outcomes.get((origin, letter.group))
        if outcome is None:
            continue
        if outcome.repairs_in_stream and STREAM_WARNING not in findings.notes:
            findings.notes.append(STREAM_WARNING)
        earlier_count = len(findings.repeats)
        if outcome.state in UNFINISHED_STATES:
            findings.repeats.append(
                f"{origin} was sent to the group {letter.group} again after it became {letter.position}, or still"
                " waits for it."
            )
        elif outcome.state == "done" or outcome.is_handled:
            findings.repeats.append(f"The group {letter.group} has handled {origin} since it became {letter.position}.")
        elif outcome.repetition == "waits":
            findings.repeats.append(f"The group {letter.group} has not finished {origin}, so it would handle it twice.")
        elif outcome.repetition in ("not_committed", "maybe_handled"):
            positions_by_doubt[outcome.detail].append(letter.position)
        if len(findings.repeats) > earlier_count and evidence.letter_states.get(letter.position) == "open":
            findings.has_open_repeat = True
    for doubt, positions in positions_by_doubt.items():
        names = ", ".join(map(str, positions))
        findings.notes.append(f"A resend of {names} may repeat work. {doubt}")


def _describe_open_elsewhere(topic: Topic, evidence: Evidence) -> list[str]:
    """Return a sentence for each other topic that has open dead letters of the same records."""
    names = {position.topic for position, state in evidence.letter_states.items() if state == "open"}
    return [
        f"{name} has open dead letters of the same records. After a resend to all groups, dismiss those."
        for name in sorted(names - {topic.name})
    ]
