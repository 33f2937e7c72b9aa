"""Judges a reader by the newest records of its topic, where no declaration explains them. There is no I/O here."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from redbroker.app.checking.backlog_verdict import SHOWN_FAILURES_MAX
from redbroker.app.checking.deploy_order import advise_rename
from redbroker.app.checking.pairs import VERBS
from redbroker.app.checking.parties import get_shape, is_explained
from redbroker.app.checking.renames import find_renamed, list_tags
from redbroker.app.checking.results import Result, name_reader
from redbroker.app.checking.samples import Sent, match_fields
from redbroker.app.shapes.compare import Finding, decide_verdict

if TYPE_CHECKING:
    from redbroker.app.checking.backlog import Backlog
    from redbroker.app.checking.disclosure import Disclosure
    from redbroker.app.checking.parties import Party, TopicParties

ORDER = "Accept this form, too, until its sender has sent the new one."
MAYBE_GONE = "That is safe if nothing sends this form any more, as when it is from an earlier version"


def judge_sample(backlog: Backlog, parties: TopicParties, disclosure: Disclosure) -> Result | None:
    """Return whether the reader of a backlog can read the newest records that match no stored type of a sender.

    Such records are from senders that store no types, such as scripts. None if nothing points to such a sender.
    """
    readers = [party for party in parties.new_readers if party.group == backlog.group]
    if not readers:
        return None
    [reader] = readers
    sample = parties.sample
    unexplained = _select_unexplained(parties, reader)
    reasons = reader.unknown_reasons
    subject = "the newest records that no stored type explains"
    if unexplained and reasons:
        findings = [Finding("The reader", "unknown", f"cannot be compared: {reasons[0]}")]
    elif unexplained:
        findings = _check_records(unexplained, backlog, reader, parties, disclosure)
    # No sender is known, and the records that would show one are deleted or were not read.
    elif sample.gap and not sample.records and not parties.senders:
        subject = "what a sender without stored types sends"
        findings = [Finding("What is sent", "unknown", f"is not known: {sample.gap}")]
    else:
        return None
    verdict = decide_verdict(findings)
    name = name_reader(reader.group, is_queue=reader.is_queue)
    summary = f"{name} of this app {VERBS[verdict]} {subject}"
    result = Result(verdict, "reader", reader.topic, reader.group, "", summary, tuple(findings))
    if verdict != "breaks":
        return result
    old_readers = [party for party in parties.readers if party.group == reader.group]
    return replace(result, order=ORDER, steps=advise_rename(old_readers, reader))


def _select_unexplained(parties: TopicParties, reader: Party) -> list[tuple[str, Sent]]:
    """Return the newest records that no stored type of a sender matches, each with the tag that names its type.

    The sample has the newest record first. Once one matches, older ones with its tag are left out: their form is past.
    """
    tag_field = reader.types[0].tag_field
    explained_tags = set()
    unexplained = []
    for sent in parties.sample.records:
        tag = str(sent.value.get(tag_field)) if tag_field and isinstance(sent.value, dict) else ""
        if tag in explained_tags or is_explained(sent, parties.senders):
            explained_tags.add(tag)
        else:
            unexplained.append((tag, sent))
    return unexplained


def _check_records(
    records: Sequence[tuple[str, Sent]], backlog: Backlog, reader: Party, parties: TopicParties, disclosure: Disclosure
) -> list[Finding]:
    """Return the findings for records that match no stored type. `records` has them with their tags, newest first.

    A finding is a break only if its record has the keys of the newest one of its type: a sender of older records may
    have changed since. If a running sender declares the type, even the newest record may be from its earlier version,
    or its delayed event. In both cases, the finding is unknown.
    """
    running_senders = [party for party in parties.senders if party.is_running]
    # A script that imports job functions looks like their worker, though under another name.
    old_readers = [party for party in parties.readers if party.group == reader.group]
    newest_keys: dict[str, set[str]] = {}
    findings_by_cause: dict[str, Finding] = {}
    for tag, sent in records:
        keys = _list_keys(sent, reader)
        is_current = newest_keys.setdefault(tag, keys) == keys and reader.select_by_record(sent)
        is_declared = any(known.shape for party in running_senders for known in party.select_by_record(sent))
        for finding in _check_record(sent, backlog, reader, old_readers, disclosure):
            # Records that fail with the same error, or that lose the same field, are reported once.
            cause = finding.sentence if finding.kind == "rejected" else finding.path
            if not is_current or is_declared:
                finding = replace(finding, kind="unknown", sentence=f"{finding.sentence}. {MAYBE_GONE}", example=None)
            findings_by_cause.setdefault(cause, finding)
    return sorted(findings_by_cause.values(), key=lambda finding: not finding.is_break)[:SHOWN_FAILURES_MAX]


def _list_keys(sent: Sent, reader: Party) -> set[str]:
    contents = [sent.get_content(read) for read in reader.select_by_record(sent)]
    return {key for content in contents if isinstance(content, dict) for key in content}


def _check_record(
    sent: Sent, backlog: Backlog, reader: Party, old_readers: Sequence[Party], disclosure: Disclosure
) -> Iterator[Finding]:
    """Yield a finding if a record fails, or if a new field takes its default while a sent one is no longer read."""
    try:
        backlog.decoder(sent.record)
    except Exception as error:
        sentence = f"fails: {disclosure.describe_failure(sent.record, error)}"
        yield Finding(backlog.name_record(sent.record), "rejected", sentence, disclosure.read_example(sent.record))
        return
    for old_read in [read for party in old_readers for read in party.select_by_record(sent) if read.tags]:
        sent_tags = {str(sent.value[old_read.tag_field])}
        for tag, new_tags in find_renamed(list_tags(old_readers), list_tags([reader]), sent_tags).items():
            yield Finding(tag, "unknown", f"is no longer handled, while {new_tags} is new. It may be a rename")
    old_fields = _match_paths(sent, old_readers)
    new_fields = _match_paths(sent, [reader])
    dropped_paths = [path for path, is_present in old_fields.items() if is_present and path not in new_fields]
    for path, is_present in new_fields.items():
        # False means that the deployed reader takes the default, too, so nothing changes.
        if dropped_paths and not is_present and old_fields.get(path) is not False:
            name = reader.select_by_record(sent)[0].name
            sentence = f"is not sent and takes its default, while {min(dropped_paths)} is no longer read"
            yield Finding(f"{name}.{path}", "takes_default", sentence, disclosure.read_example(sent.record))


def _match_paths(sent: Sent, readers: Sequence[Party]) -> dict[str, bool]:
    """Return the paths of the fields that these readers find in a record, or default, and whether it has each."""
    paths: dict[str, bool] = {}
    for read in [read for reader in readers for read in reader.select_by_record(sent)]:
        for match in match_fields(get_shape(read), sent.get_content(read)):
            if match.is_present or not match.field.required:
                paths[match.path] = match.is_present or paths.get(match.path, False)
    return paths
