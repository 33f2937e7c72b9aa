"""The topologies of the scenes, in a short notation.

`|` separates subtopologies. Each word is a topic:

    six       a source topic            >again    a repartition topic that the subtopology writes
    +store    a changelog topic         <again    a repartition topic that it reads
    =six      a topic of its copartition group, also `=<again`

Internal topics can have fields: `<again,partitions=2,replication_factor=1,retention.ms=5`.
"""

from collections.abc import Callable
from typing import Any

LISTS = {
    "": "source_topics",
    "+": "state_changelog_topics",
    "<": "repartition_source_topics",
    ">": "repartition_sink_topics",
}
NUMBERS = ("partitions", "replication_factor")


def subtopologies(text: str, real_name: Callable[[str], str]) -> list[dict[str, Any]]:
    """Return the subtopologies for a request. Their ids are 0, 1 and so on."""
    return [_subtopology(str(number), part.split(), real_name) for number, part in enumerate(text.split("|"))]


def _subtopology(number: str, words: list[str], real_name: Callable[[str], str]) -> dict[str, Any]:
    lists: dict[str, list[Any]] = {name: [] for name in LISTS.values()}
    together: dict[str, list[int]] = {}
    for word in words:
        topic = word.removeprefix("=")
        sign = topic[0] if topic[0] in LISTS else ""
        short, *fields = topic.removeprefix(sign).split(",")
        if word.startswith("="):
            together.setdefault(LISTS[sign], []).append(len(lists[LISTS[sign]]))
        lists[LISTS[sign]].append(_internal(real_name(short), fields) if sign in ("+", "<") else real_name(short))
    return {"subtopology_id": number, **lists, "copartition_groups": [together] if together else []}


def _internal(name: str, fields: list[str]) -> dict[str, Any]:
    given = dict(each.split("=") for each in fields)
    numbers = {each: int(given.pop(each, 0)) for each in NUMBERS}
    return {"name": name, **numbers, "topic_configs": [{"key": key, "value": value} for key, value in given.items()]}
