"""Finds a running group that cannot decode a record, before a person sends it with a command or the console.

It only says what is certain. So a group counts while it runs, and only if all its running versions would fail.
"""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from pydantic_core import from_json

from redbroker.admin.reports import catalog
from redbroker.admin.visible_renames import load_visible_renames
from redbroker.app.shapes.rejections import build_explainer
from redbroker.app.shapes.shape import UNREADABLE, Shape, decode_shape
from redbroker.base.errors import KafkaError
from redbroker.base.logs import escape_controls
from redbroker.base.types import BROADCAST
from redbroker.engine.groups.renames import find_new_name

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.dead_letters.letters import DeadLetter
    from redbroker.admin.reports.declarations import DeclarationRow, DeclarationsReport


class TypeReader:
    """Decodes records as one declared type."""

    def __init__(self, row: DeclarationRow) -> None:
        self._name = row["name"]
        self._explain_value = build_explainer(_parse_shape(row["shape"]), is_call=_is_call(row))
        self._key_name, key_shape = _get_key_type(row)
        self._explain_key = build_explainer(_parse_shape(key_shape))

    def explain(self, key: bytes | None, value: bytes | None) -> str:
        """Return what it cannot decode and why, or an empty string. Each type can decode a missing key or value."""
        if key is not None and self._explain_key and (problem := self._explain_key(key)):
            return f"the key as {self._key_name}: {problem}"
        if value is not None and self._explain_value and (problem := self._explain_value(value)):
            return f"the value as {self._name}: {problem}"
        return ""


class TagReader:
    """Decodes a record as the type that its tag names. It skips those for whose types it has no handler."""

    def __init__(self, rows: Sequence[DeclarationRow], sent_rows: Sequence[DeclarationRow]) -> None:
        self._readers_by_tag = {tag: TypeReader(row) for row in rows for tag in row["tags"]}
        self._tag_field = rows[0]["tag_field"]
        other_keys = _find_other_keys(self._tag_field, sent_rows)
        self._tag_keys = (self._tag_field, *other_keys)
        self._knows_all_keys = bool(other_keys) or _is_call(rows[0])

    def explain(self, key: bytes | None, value: bytes | None) -> str:
        """Return what it cannot decode and why, or an empty string."""
        if value is None:
            return ""
        try:
            fields = from_json(value)
        except ValueError as error:
            return f"the value: Invalid JSON: {error}"
        tag = self._find_tag(fields)
        if tag is None and self._knows_all_keys:
            return f"the value: it does not name its type in the field {self._tag_field!r}"
        reader = self._readers_by_tag.get(str(tag))
        return reader.explain(key, value) if reader else ""

    def _find_tag(self, fields: Any) -> Any:
        if isinstance(fields, dict):
            for key in self._tag_keys:
                if key in fields:
                    return fields[key]
        return None


type Explain = Callable[[bytes | None, bytes | None], str]


class KnownReaders:
    """The running groups of one topic whose types are known. It is false if there is none."""

    def __init__(self, report: DeclarationsReport | None = None, counts_group: Callable[[str], bool] = bool) -> None:
        self._groups: list[tuple[str, list[Explain]]] = []  # the name for people, and each running version
        if report is None:
            return
        undeclared_groups = {row["group"] for row in report["undeclared"]}
        rows_by_group: dict[str, list[DeclarationRow]] = {}
        for row in report["declarations"]:
            is_known = row["role"] == "read" and row["is_running"] and row["group"] not in undeclared_groups
            if is_known and counts_group(row["group"]):
                rows_by_group.setdefault(row["group"], []).append(row)
        sent_rows = [row for row in (*report["declarations"], *report["idle_senders"]) if row["role"] == "send"]
        seen_types = set()
        for rows in rows_by_group.values():
            types = frozenset(map(_identify_type, rows))
            if types not in seen_types and any(map(_has_shape, rows)):  # groups often share their classes
                seen_types.add(types)
                self._groups.append((_name_group(rows[0]), _build_versions(rows, sent_rows)))

    def __bool__(self) -> bool:
        return bool(self._groups)

    def explain(self, key: bytes | None, value: bytes | None) -> str:
        """Return a sentence with a group that cannot decode a record, and the field. Empty if none is known."""
        for name, versions in self._groups:
            for explain in versions:
                problem = explain(key, value)
                if not problem:
                    break
            else:
                return escape_controls(f"{name} cannot decode {problem.rstrip('.')}.")
        return ""


async def load_known_readers(cluster: Cluster, topic: str, *, only_group: str | None = None) -> KnownReaders:
    """Load the readers of a topic that the caller may know of. If the report fails, there are none."""
    try:
        report = await cluster.load_report(catalog.TOPIC_READERS, topic)
    except KafkaError:  # such as an older worker. If Redis is down, the send reports that
        return KnownReaders()
    return KnownReaders(report, lambda group: cluster.caller.sees_group(group) and only_group in (None, group))


async def load_receivers(cluster: Cluster, dead_letter: DeadLetter, *, only_failed_group: bool) -> KnownReaders:
    """Load the readers that get a dead letter with a corrected value: all of its topic, or the one that has failed."""
    if not only_failed_group:
        return await load_known_readers(cluster, dead_letter.history.topic)
    group = dead_letter.history.group
    new_name = find_new_name(await load_visible_renames(cluster), group, dead_letter.source)
    return await load_known_readers(cluster, dead_letter.source, only_group=group if new_name is None else new_name)


def _build_versions(rows: Sequence[DeclarationRow], sent_rows: Sequence[DeclarationRow]) -> list[Explain]:
    """Return the check for each version that has declared one of these rows of a group."""
    versions: list[Explain] = []
    for version in dict.fromkeys(row["version"] for row in rows):
        own_rows = [row for row in rows if row["version"] == version]
        if own_rows[0]["tags"]:
            own_sent_rows = [row for row in sent_rows if row["version"] == version]
            versions.append(TagReader(own_rows, own_sent_rows).explain)
        else:
            versions.append(TypeReader(own_rows[0]).explain)
    return versions


def _find_other_keys(tag_field: str, sent_rows: Sequence[DeclarationRow]) -> tuple[str, ...]:
    """Return the name and the written alias of a tag, under which a group also looks for it. Empty if not known."""
    for row in sent_rows:
        outermost = next((node for node in _parse_shape(row["shape"]).nodes if node.kind == "record"), None)
        for field in outermost.fields if outermost else ():
            if tag_field in (field.name, *field.keys):
                return field.name, *field.keys
    return ()


def _parse_shape(stored: str | None) -> Shape:
    return UNREADABLE if stored is None else decode_shape(stored.encode())


def _get_key_type(row: DeclarationRow) -> tuple[str, str | None]:
    """Return the name and the stored shape of a reader's keys. The shape is None unless their type decodes them."""
    for part in row.get("parts", ()):
        if part["kind"] == "key":
            return part["name"], part["shape"]
    return "", None


def _has_shape(row: DeclarationRow) -> bool:
    _, key_shape = _get_key_type(row)
    return bool(row["shape"] or key_shape)


def _identify_type(row: DeclarationRow) -> tuple[object, ...]:
    return row["shape"], _get_key_type(row), row["tag_field"], *row["tags"]


def _is_call(row: DeclarationRow) -> bool:
    return row["is_queue"] and row["tag_field"] == "function"


def _name_group(row: DeclarationRow) -> str:
    if row["group"] == BROADCAST:
        return f"The broadcast handler of the service {row['service']}"
    kind = "queue" if row["is_queue"] else "group"
    return f"The {kind} {row['group']} of the service {row['service']}"
