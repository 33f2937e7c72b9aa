"""Decides which boxes and arrows the map of the services has. The browser arranges them: see static/map.js.

The more topics there are, the less the map shows of each:

    few      orders ─► (placed) ─► billing       each topic has a box
    more     orders ─► (placed +4) ─► billing    topics with the same writers and readers share one
    many     orders ─► billing                   a topic with one writer is only an arrow to each reader

Rates and states never change the boxes, the arrows or their order, so the picture stays as it is when they change.
"""

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from graphlib import TopologicalSorter
from typing import TYPE_CHECKING, Literal, NamedTuple

from redbroker.console.problem_report import rank_part

if TYPE_CHECKING:
    from redbroker.admin.reports.services import LinkRow, ServiceMap

SINGLE_TOPICS_MAX = 12
"""With more topics, those with the same writers and readers share a box."""
TOPIC_BOXES_MAX = 16
"""With more boxes for topics, the map of all services draws topics as arrows."""
COLUMNS_MAX = 9
"""So many columns fit on the screen of a laptop."""
SCROLLED_COLUMNS_MAX = 12
"""Up to here, it is better to scroll than to have arrows that point to the left."""

Heads = Literal["right", "left", "both"]
FLIPPED_HEADS: Mapping[Heads, Heads] = {"right": "left", "left": "right", "both": "both"}


class Box(NamedTuple):
    """A service, or one or more topics or queues. With `side`, a service can be both left and right of the focus."""

    kind: str
    names: tuple[str, ...]
    side: str = ""

    @property
    def id(self) -> str:
        """An id for HTML that stays the same from one request to the next."""
        return _make_id(self)


@dataclass
class Arrow:
    """The links between two boxes. `heads` says at which end records arrive."""

    left: Box
    right: Box
    links: list[LinkRow] = field(default_factory=list)
    heads: Heads = "right"

    @property
    def id(self) -> str:
        """An id for HTML that stays the same from one request to the next."""
        return _make_id((self.left, self.right, self.heads))

    @property
    def worst_link(self) -> LinkRow:
        """The link with the worst problem, or else the first one."""
        return min(self.links, key=rank_part)

    @property
    def records_per_s(self) -> float | None:
        """The sum of the rates that are known, or None if there is none."""
        rates = [link["records_per_s"] for link in self.links if link["records_per_s"] is not None]
        return sum(rates) if rates else None

    def flip(self) -> Arrow:
        """Return the same arrow for boxes that have swapped their sides."""
        return Arrow(self.right, self.left, self.links, FLIPPED_HEADS[self.heads])


class Picture(NamedTuple):
    """All boxes and arrows. `has_all_topics` is False if some topics are only arrows, or left out."""

    boxes: list[Box]
    arrows: list[Arrow]
    has_all_topics: bool = True


class Bundle(NamedTuple):
    """The box of one or more topics, with their links."""

    box: Box
    writing: list[LinkRow]
    reading: list[LinkRow]

    @property
    def writers(self) -> set[str]:
        """The names of the services that write."""
        return {link["service"] for link in self.writing}

    @property
    def readers(self) -> set[str]:
        """The names of the services that read."""
        return {link["service"] for link in self.reading}

    @property
    def is_private(self) -> bool:
        """True if one service both writes and reads it, and no other does, as with a queue of its own jobs."""
        return len(self.writers) == 1 and self.writers == self.readers


def draw_all(report: ServiceMap) -> Picture:
    """Return the picture of all services, with as much detail as fits on a screen."""
    services = [_make_service_box(service["name"]) for service in report["services"]]
    bundles = _bundle_topics(report, report["links"])
    if len(bundles) <= TOPIC_BOXES_MAX:
        picture = _complete_picture(services, [arrow for bundle in bundles for arrow in _connect_to_box(bundle)])
        if count_columns(picture) <= COLUMNS_MAX:
            return picture
    picture = _complete_picture(services, [arrow for bundle in bundles for arrow in _connect_services(bundle)])
    if count_columns(picture) > SCROLLED_COLUMNS_MAX:
        picture = _squeeze(picture)
    return picture._replace(has_all_topics=False)


def draw_service(report: ServiceMap, name: str) -> Picture:
    """Return the picture of one service: at its left what it reads and who writes that, at its right the reverse."""
    own_links = [link for link in report["links"] if link["service"] == name]
    read_topics = {link["topic"] for link in own_links if link["direction"] == "reads"}
    written_topics = {link["topic"] for link in own_links if link["direction"] == "writes"}
    links = list(own_links)
    for link in report["links"]:
        topics = read_topics if link["direction"] == "writes" else written_topics
        if link["service"] != name and link["topic"] in topics:
            links.append(link)
    arrows = []
    for bundle in _bundle_topics(report, links):
        arrows += _connect_to_box(bundle, focus=name)
    return _complete_picture([_make_service_box(name)], arrows)


def count_columns(picture: Picture) -> int:
    """Return how many columns a picture needs: the boxes on its longest way from left to right."""
    return 1 + max(_find_columns(picture).values(), default=0)


def _bundle_topics(report: ServiceMap, links: Sequence[LinkRow]) -> list[Bundle]:
    """Return a bundle for each topic of the links. If there are many, those with the same services share one."""
    kinds = {topic["name"]: topic["kind"] for topic in report["topics"]}
    links_by_topic = defaultdict[str, list["LinkRow"]](list)
    for link in links:
        links_by_topic[link["topic"]].append(link)
    topics_by_use = defaultdict[object, list[str]](list)
    for topic in sorted(links_by_topic):
        services = frozenset((link["service"], link["direction"]) for link in links_by_topic[topic])
        use = (kinds[topic], services) if len(links_by_topic) > SINGLE_TOPICS_MAX else topic
        topics_by_use[use].append(topic)

    bundles = []
    for topics in topics_by_use.values():
        bundle_links = [link for topic in topics for link in links_by_topic[topic]]
        writing = [link for link in bundle_links if link["direction"] == "writes"]
        reading = [link for link in bundle_links if link["direction"] == "reads"]
        bundles.append(Bundle(Box(kinds[topics[0]], tuple(topics)), writing, reading))
    return bundles


def _connect_to_box(bundle: Bundle, focus: str | None = None) -> list[Arrow]:
    """Return an arrow for each link of a bundle. With a focus, other services have one box to write and one to read."""

    def make_box(link: LinkRow) -> Box:
        side = "" if focus in (None, link["service"]) else link["direction"]
        return _make_service_box(link["service"], side)

    if bundle.is_private:
        return [Arrow(bundle.box, make_box(link), [link], heads="both") for link in bundle.reading]
    arrows = [Arrow(make_box(link), bundle.box, [link]) for link in bundle.writing]
    return arrows + [Arrow(bundle.box, make_box(link), [link]) for link in bundle.reading]


def _connect_services(bundle: Bundle) -> list[Arrow]:
    """Return arrows from the only writer of a bundle to its readers. With several writers or none, keep its box."""
    if not bundle.readers:
        return []
    if len(bundle.writers) != 1:
        return _connect_to_box(bundle)
    [writer] = bundle.writers
    links = [link for link in bundle.reading if link["service"] != writer]
    return [Arrow(_make_service_box(writer), _make_service_box(link["service"]), [link]) for link in links]


def _complete_picture(services: Sequence[Box], arrows: Iterable[Arrow]) -> Picture:
    """Join the arrows between the same boxes, and let those that close a cycle point to the left."""
    joined: dict[tuple[Box, Box], Arrow] = {}
    for arrow in arrows:
        first = joined.setdefault((arrow.left, arrow.right), Arrow(arrow.left, arrow.right, heads=arrow.heads))
        first.links += arrow.links
    pairs = sorted(joined)
    boxes = sorted({*services, *(box for pair in pairs for box in pair)})
    for left, right in _find_returning_pairs(boxes, pairs):
        joined[left, right] = joined[left, right].flip()
    return Picture(boxes, [joined[pair] for pair in pairs])


def _find_returning_pairs(boxes: Sequence[Box], pairs: Sequence[tuple[Box, Box]]) -> list[tuple[Box, Box]]:
    """Return the pairs that lead back in a cycle.

    A cycle begins at the service from which records have the longest way to go. That is usually where the work begins:
    `orders` gets the result of a payment, but belongs left of `billing`. Dagre would begin at any box.
    """
    targets = defaultdict[Box, list[Box]](list)
    for source, target in pairs:
        targets[source].append(target)
    distances = {box: _measure_distances(box, targets) for box in boxes}
    starts = [box for box in boxes if box.kind == "service"]
    starts.sort(key=lambda box: (len(distances[box]), sum(distances[box].values())), reverse=True)
    positions: dict[Box, int] = {}
    for start in starts:
        for box in distances[start]:
            positions.setdefault(box, len(positions))

    in_cycles = [(source, target) for source, target in pairs if source in distances[target]]
    returning_pairs = []
    boxes_at_right = defaultdict[Box, list[Box]](list)
    for source, target in sorted(in_cycles, key=lambda pair: positions[pair[0]]):
        if source in _measure_distances(target, boxes_at_right):
            returning_pairs.append((source, target))
        else:
            boxes_at_right[source].append(target)
    return returning_pairs


def _measure_distances(start: Box, targets: Mapping[Box, Sequence[Box]]) -> dict[Box, int]:
    """Return the number of arrows to each box that can be reached, the nearest first."""
    distances = {start: 0}
    reached = [start]
    for box in reached:  # the list grows during the loop
        for target in targets.get(box, ()):
            if target not in distances:
                distances[target] = distances[box] + 1
                reached.append(target)
    return distances


def _find_columns(picture: Picture) -> dict[Box, int]:
    """Return the leftmost column that each box can have, ordered from left to right."""
    boxes_at_left: dict[Box, list[Box]] = {box: [] for box in picture.boxes}
    for arrow in picture.arrows:
        boxes_at_left[arrow.right].append(arrow.left)
    columns: dict[Box, int] = {}
    for box in TopologicalSorter(boxes_at_left).static_order():
        columns[box] = 1 + max((columns[other] for other in boxes_at_left[box]), default=-1)
    return columns


def _squeeze(picture: Picture) -> Picture:
    """Return a picture with fewer columns, in which more arrows point to the left.

    Services that answer each other form long cycles, and would get a column each. Here each box takes the column that
    is nearest to its place in the wide picture, and has no box that it is connected with.
    """
    neighbours = defaultdict[Box, list[Box]](list)
    for arrow in picture.arrows:
        neighbours[arrow.left].append(arrow.right)
        neighbours[arrow.right].append(arrow.left)
    factor = COLUMNS_MAX / count_columns(picture)
    columns: dict[Box, int] = {}
    for box, wide_column in _find_columns(picture).items():
        taken = {columns[other] for other in neighbours[box] if other in columns}
        free = [column for column in range(max(COLUMNS_MAX, len(taken) + 1)) if column not in taken]
        _, columns[box] = min((abs(column - wide_column * factor), column) for column in free)
    arrows = [arrow if columns[arrow.left] < columns[arrow.right] else arrow.flip() for arrow in picture.arrows]
    return picture._replace(arrows=arrows)


def _make_service_box(name: str, side: str = "") -> Box:
    return Box("service", (name,), side)


def _make_id(key: object) -> str:
    return "map-" + hashlib.blake2b(repr(key).encode(), digest_size=6).hexdigest()
