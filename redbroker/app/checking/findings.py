"""Compares each type of a sender with the type of a reader that gets its records."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from redbroker.app.checking.parties import Party, get_shape
from redbroker.app.checking.samples import Sample, keep_sent_fields
from redbroker.app.shapes.compare import Finding, compare
from redbroker.app.shapes.rules import AVOIDABLE_KINDS, MAYBE_SENT
from redbroker.app.shapes.shape import Shape, list_fields

if TYPE_CHECKING:
    from redbroker.app.declarations.listing import Declaration

UNTAGGED = "has no Literal field that names its type, so it is not known which handler gets it"
MAYBE_CALLED = "is gone, and the deployed version can still send it. That is safe if its code no longer does"


class History(NamedTuple):
    """The deployed versions that this app replaces, as the sender or as the reader of a pair."""

    senders: Sequence[Party] = ()
    readers: Sequence[Party] = ()
    is_mutual: bool = False
    """Whether the sender also reads what the reader sends, so that neither can be deployed first."""
    sample: Sample | None = None
    """For this app as the sender: the newest records, which stand for versions that have declared nothing."""


def compare_parties(sender: Party, reader: Party, history: History) -> list[Finding]:
    """Return what the reader cannot read, or may not. It is empty if the pair is safe."""
    for party, side in ((sender, "The sender"), (reader, "The reader")):
        if party.unknown_reasons:
            return [Finding(side, "unknown", f"cannot be compared: {party.unknown_reasons[0]}")]
    return remove_repeats(finding for sent in sender.types for finding in _compare_type(sent, reader, history))


def remove_repeats(findings: Iterable[Finding]) -> list[Finding]:
    """Return each finding once, in order. They cannot be in a set, because an example may be a dict."""
    kept_findings = []
    kept_by_path: dict[str, list[Finding]] = {}
    for finding in findings:
        with_same_path = kept_by_path.setdefault(finding.path, [])
        if finding not in with_same_path:
            with_same_path.append(finding)
            kept_findings.append(finding)
    return kept_findings


def rejects_values(senders: Sequence[Party], readers: Sequence[Party]) -> bool:
    """Return whether one of the readers rejects a value that one of the senders can write."""
    for sender in senders:
        for reader in readers:
            findings = compare_parties(sender, reader, History(is_mutual=True))
            if any(finding.kind == "rejected" for finding in findings):
                return True
    return False


def doubt_values(findings: Sequence[Finding], sender: Party, condition: str) -> list[Finding]:
    """Return the findings, with a break turned into "unknown" if the sender's code need not send the value behind it.

    This is for a type that only gets wider or narrower, and that both sides send and read. One declaration then stands
    for both roles, so no order of deploys would pass the check.
    """
    rejected_paths = {finding.path for finding in findings if finding.kind == "rejected"}
    rejected_classes = {sent.name for sent in sender.types if f"{sent.name}.{sent.tag_field}" in rejected_paths}
    doubted_findings = []
    for finding in findings:
        if finding.kind in AVOIDABLE_KINDS:
            sentence = f"{finding.sentence}. That is safe if {condition}"
            doubted_findings.append(Finding(finding.path, "unknown", sentence))
        elif finding.path.partition(".")[0] not in rejected_classes:  # its other fields do not matter
            doubted_findings.append(finding)
    return doubted_findings


def select_matching(declaration: Declaration, parties: Sequence[Party]) -> list[Declaration]:
    """Return the types of these parties that stand for the same records: by their tags, or else by their names."""
    if not declaration.tags:
        return [other for party in parties for other in party.types]
    by_tag = [other for party in parties for other in party.select_by_tags(declaration.tags)]
    return by_tag or [other for party in parties for other in party.select_by_name(declaration.name)]


def _compare_type(sent: Declaration, reader: Party, history: History) -> Iterator[Finding]:
    """Yield the findings for one type of event or job function: from each type of the reader that gets its records.

    `history` has the deployed versions that this app replaces. They show whether a field with a default has been sent
    so far, and whether the two sides read each other (`is_mutual`). Then a job function or an optional argument that
    the reader lacks is only "unknown".
    """
    if not sent.tags and reader.tags:
        yield Finding(sent.name, "unknown", UNTAGGED)
        return
    # A version that has a job function counts as its sender. If that were a break, no deploy could ever remove one.
    may_be_unused = history.is_mutual and reader.has_functions
    read_types = select_matching(sent, [reader])
    if not read_types and may_be_unused:
        yield Finding(sent.name, "unknown", MAYBE_CALLED)
    elif not read_types and reader.has_functions:
        yield Finding(sent.name, "rejected", "is not a function of its workers", {"function": sent.name})
    elif not read_types and sent.tag_field != reader.types[0].tag_field:
        yield Finding(sent.name, "unknown", f"names its type in another field than {reader.types[0].tag_field}")
    earlier = [get_shape(declaration) for declaration in select_matching(sent, history.senders)]
    for read in read_types:
        written = get_shape(sent)
        if may_be_unused:
            written, removed_names = _drop_removed_options(written, get_shape(read))
            yield from (Finding(f"{sent.name}.{name}", "unknown", MAYBE_CALLED) for name in removed_names)
        if history.sample is None:
            findings = [*compare(written, get_shape(read), earlier=earlier).findings]
        else:
            findings = _compare_with_sample(sent, read, history.sample, earlier)
        for old_read in select_matching(read, history.readers):
            findings += find_renamed_defaults(written, get_shape(old_read), get_shape(read))
        for finding in findings:
            is_argument = reader.has_functions and "." not in finding.path.removeprefix(f"{read.name}.")
            takes_default = finding.kind in ("takes_default", "may_take_default")
            if not (is_argument and takes_default):  # any call may leave out such an argument
                yield finding


def _compare_with_sample(sent: Declaration, read: Declaration, sample: Sample, earlier: list[Shape]) -> list[Finding]:
    """Compare two types, and judge each field that the sender lacks and the reader has a default for.

    That is a break only if the field has been sent so far, as the `earlier` types of the sender or the newest records
    in `sample` show. If the sample has no record of this type, and `gap` says why it is incomplete, that stays unknown.
    """
    written = get_shape(sent)
    contents = [record.get_content(sent) for record in sample.select(sent)]
    if contents:
        declared = [shape for shape in earlier if shape.unknown_reason is None]
        earlier = [*declared, keep_sent_fields(get_shape(read), contents)]
    findings = list(compare(written, get_shape(read), earlier=earlier).findings)
    if sample.gap and not contents:
        all_findings = compare(written, get_shape(read)).findings
        lacking_paths = [finding.path for finding in all_findings if finding.kind == "takes_default"]
        findings += [Finding(path, "may_take_default", f"{MAYBE_SENT}: {sample.gap}") for path in lacking_paths]
    return findings


def _drop_removed_options(written: Shape, read: Shape) -> tuple[Shape, list[str]]:
    """Return a job's `written` arguments without the optional ones that the reader rejects, and their names."""
    root, *other_nodes = written.nodes
    read_names = {field.name for field in read.nodes[0].fields}
    removed = [field for field in root.fields if not field.required and field.name not in read_names]
    if read.nodes[0].extra != "forbid":  # it accepts any keyword
        return written, []
    root = replace(root, fields=tuple(field for field in root.fields if field not in removed))
    return Shape((root, *other_nodes)), [field.name for field in removed]


def find_renamed_defaults(written: Shape, old_read: Shape, read: Shape) -> list[Finding]:
    """Return the new fields of a reader that take their default, if it also stops reading one that is sent.

    That looks like a rename, which would lose the value silently. `old_read` is the deployed version of the reader.
    """
    dropped_paths = set(list_fields(old_read)) & set(list_fields(written)) - set(list_fields(read))
    if not dropped_paths:
        return []
    known_paths = {finding.path.partition(".")[2] for finding in compare(written, old_read).findings}
    findings = []
    for finding in compare(written, read).findings:
        if finding.kind == "takes_default" and finding.path.partition(".")[2] not in known_paths:
            sentence = f"is not sent and takes its default, while {min(dropped_paths)} is no longer read"
            findings.append(replace(finding, sentence=sentence))
    return findings
