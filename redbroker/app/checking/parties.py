"""The senders and readers of a topic: this app, and the versions of services that the cluster knows."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING

from redbroker.admin.reports.declarations import NEVER_DECLARED_CODE, explain_undeclared
from redbroker.app.checking.samples import Sample, Sent, match_fields
from redbroker.app.declarations.listing import Declaration
from redbroker.app.declarations.parts import Part
from redbroker.app.shapes.shape import Shape, decode_shape, make_unknown_shape

if TYPE_CHECKING:
    from redbroker.admin.reports.declarations import DeclarationRow, DeclarationsReport, PartRow


@dataclass
class Party:
    """One version of a service, as the sender to a topic, or with a `group`, as its reader.

    It has a declaration for each type of event or job function. What follows from `types` is computed at its first use.
    """

    topic: str
    group: str
    service: str
    version: str = ""
    is_running: bool = True
    types: list[Declaration] = field(default_factory=list)
    is_own: bool = False
    """Whether it is a version of this app that the deploy replaces."""

    @cached_property
    def is_queue(self) -> bool:
        return any(declaration.is_queue for declaration in self.types)

    @cached_property
    def has_functions(self) -> bool:
        return any(declaration.is_queue and declaration.tag_field == "function" for declaration in self.types)

    @cached_property
    def tags(self) -> set[str]:
        return {tag for declaration in self.types for tag in declaration.tags}

    @cached_property
    def unknown_reasons(self) -> list[str]:
        """Why some of its types have no shape."""
        return [declaration.reason for declaration in self.types if declaration.shape is None]

    def select_by_tags(self, tags: Iterable[str]) -> list[Declaration]:
        """Return the types that have one of these tags, or no tags, in their order."""
        indexes = {index for tag in (None, *tags) for index in self._indexes_by_tag.get(tag, ())}
        return [self.types[index] for index in sorted(indexes)]

    def select_by_name(self, name: str) -> list[Declaration]:
        return self._types_by_name.get(name, [])

    def select_by_record(self, sent: Sent) -> list[Declaration]:
        """Return the types that are for the type of event or job function of a record."""
        fields = sent.value if isinstance(sent.value, dict) else {}
        tags = [str(fields.get(tag_field)) for tag_field in self._tag_fields]
        return [declaration for declaration in self.select_by_tags(tags) if sent.is_of(declaration)]

    @cached_property
    def _tag_fields(self) -> set[str]:
        return {declaration.tag_field for declaration in self.types}

    @cached_property
    def _indexes_by_tag(self) -> dict[str | None, list[int]]:
        """The indexes in `types` for each tag. Those of types without tags are under None."""
        indexes_by_tag: dict[str | None, list[int]] = {}
        for index, declaration in enumerate(self.types):
            for tag in declaration.tags or [None]:
                indexes_by_tag.setdefault(tag, []).append(index)
        return indexes_by_tag

    @cached_property
    def _types_by_name(self) -> dict[str, list[Declaration]]:
        types_by_name: dict[str, list[Declaration]] = {}
        for declaration in self.types:
            types_by_name.setdefault(declaration.name, []).append(declaration)
        return types_by_name


@dataclass
class TopicParties:
    """Who uses one topic. `new_sender` and `new_readers` are this app; the others are deployed."""

    new_sender: Party | None
    new_readers: list[Party]
    senders: list[Party]
    readers: list[Party]
    new_idle_sender: Party | None
    """In place of `new_sender`, if nothing shows that this app sends what it declares."""
    idle_senders: list[Party]
    """The running versions that declare the topic, and have not sent there."""
    sample: Sample = field(default_factory=Sample)

    @cached_property
    def unexplained_records(self) -> list[Sent]:
        """The records of the sample that none of `senders` can have written."""
        return [sent for sent in self.sample.records if not is_explained(sent, self.senders)]


def get_shape(declaration: Declaration) -> Shape:
    return declaration.shape or make_unknown_shape(declaration.reason)


def is_explained(sent: Sent, senders: Sequence[Party]) -> bool:
    """Return whether one of `senders` may have written a record: its type has all its keys, and requires no others."""
    for declaration in [declaration for sender in senders for declaration in sender.select_by_record(sent)]:
        if declaration.shape is None:
            continue
        content = sent.get_content(declaration)
        matches = list(match_fields(declaration.shape, content))
        has_all_keys = not isinstance(content, dict) or not matches or {match.path for match in matches} >= set(content)
        lacks_field = any(match.field.required and not match.is_present for match in matches)
        has_union = any(node.kind == "union" for node in declaration.shape.nodes)  # all its members are matched
        if has_all_keys and (has_union or not lacks_field):
            return True
    return False


def find_parties(
    topic: str,
    service: str,
    declarations: Sequence[Declaration],
    former_groups: Iterable[str],
    report: DeclarationsReport,
) -> TopicParties:
    """Sort the app's declarations for a topic and the cluster's into parties, and decide which the deploy replaces.

    A party is one version of a service, as the sender (without a group) or as a reader. Those that the deploy replaces
    get `is_own`. An idle sender declares the topic, but has not been seen to send there.
    """
    new_parties: dict[str, Party] = {}
    for declaration in declarations:
        party = new_parties.setdefault(declaration.group, Party(topic, declaration.group, service))
        party.types.append(declaration)
    new_sender = new_parties.pop("", None)
    deployed = _list_deployed(topic, report)
    senders = [party for party in deployed if not party.group]
    readers = [party for party in deployed if party.group]
    own_groups = {*new_parties, *former_groups}
    for reader in readers:
        reader.is_own = reader.group in own_groups and (reader.service == service or not reader.is_running)
    # A web server and its workers may share a name. If this app reads the topic, so did its earlier version.
    own_versions = {reader.version for reader in readers if reader.is_own and reader.version}
    for sender in senders:
        is_other_program = sender.version and own_versions and sender.version not in own_versions
        sender.is_own = sender.service == service and not is_other_program
    idle_senders = _group_rows(topic, report["idle_senders"])
    for sender in idle_senders:
        sender.is_own = sender.service == service
    new_idle_sender = None
    if new_sender is not None:
        has_evidence = any(declaration.evidence for declaration in new_sender.types)
        has_sent = any(sender.is_own for sender in senders)
        # A reader must declare its topic, too. So it counts as a sender only if it has sent, or if its code shows that
        # it will (`evidence`), such as with `to=`.
        if new_parties and not (has_evidence or has_sent):
            new_idle_sender = new_sender
            new_sender = None
    return TopicParties(new_sender, list(new_parties.values()), senders, readers, new_idle_sender, idle_senders)


def _group_rows(topic: str, rows: Sequence[DeclarationRow]) -> list[Party]:
    """Return a party for each group and version of a service, with the types that it has stored for `topic`."""
    parties: dict[tuple[str, str, str], Party] = {}
    for row in rows:
        if row["topic"] != topic:
            continue
        party = Party(topic, row["group"], row["service"], row["version"], row["is_running"])
        party = parties.setdefault((party.group, party.service, party.version), party)
        declaration = Declaration(
            role=row["role"],
            topic=topic,
            group=row["group"],
            name=row["name"],
            shape=None if row["shape"] is None else decode_shape(row["shape"].encode()),
            reason=row["reason"],
            tag_field=row["tag_field"],
            tags=tuple(row["tags"]),
            is_queue=row["is_queue"],
            parts=tuple(map(_decode_part, row.get("parts", ()))),
        )
        party.types.append(declaration)
    return list(parties.values())


def _decode_part(row: PartRow) -> Part:
    shape = None if row["shape"] is None else decode_shape(row["shape"].encode())
    return Part(row["kind"], row["name"], shape, tuple(row["names"]), row["address"], row["is_inherited"])


def _list_deployed(topic: str, report: DeclarationsReport) -> list[Party]:
    """Return the deployed senders and readers of a topic. One without stored types gets a type that says why."""
    undeclared = []
    for other in report["undeclared"]:
        if other["topic"] == topic:
            declaration = Declaration(other["role"], topic, other["group"], "", None, explain_undeclared(other))
            may_run = other["reason"] != NEVER_DECLARED_CODE
            undeclared.append(Party(topic, other["group"], other["service"], is_running=may_run, types=[declaration]))
    return [*_group_rows(topic, report["declarations"]), *undeclared]
