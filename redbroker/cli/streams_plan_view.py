"""The view of `redbroker streams describe --plan`: who waits for whom, copies and delays, as text or as Mermaid.

docs/internals/streams.md defines the words.
"""

from typing import TYPE_CHECKING

from redbroker.cli.services_view import quote_for_mermaid

if TYPE_CHECKING:
    from redbroker.features.streams.state.description import Application, Operation, SubtopologyDescription

UNITS_MS = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1_000, "ms": 1}
REFERENCE_NOTES = {"always": "is reference data", "if loaded later": "is reference data if it was loaded later"}


def has_plan(application: Application) -> bool:
    """Return whether the stored description has the plan, and not only the graph."""
    return all(operation.plan is not None for operation in application.operations())


def format_plan(application: Application) -> str:
    """Return the graph of each subtopology, and below it what was planned for its topics and operations."""
    senders = _find_senders(application)
    paragraphs = []
    for part in _list_used_parts(application):
        lines = [str(part)]
        for source in _list_sources(part):
            lines += [f"  * {source} {note}" for note in _describe_source(source, senders)]
        lines += [f"  * {note}" for note in _describe_operations(part)]
        paragraphs.append("\n".join(lines))
    return "\n\n".join(paragraphs)


def draw_plan(application: Application) -> str:
    """Return a Mermaid flowchart with a box for each subtopology. A thick arrow comes from a topic that is awaited."""
    topics = sorted({operation.topic for operation in application.operations() if operation.topic})
    topic_ids = {topic: f"t{index}" for index, topic in enumerate(topics)}
    senders = _find_senders(application)
    lines = ["flowchart TD"]
    lines += [f"  {topic_ids[topic]}([{quote_for_mermaid(topic)}])" for topic in topics]
    for index, part in enumerate(_list_used_parts(application)):
        headline = str(part).splitlines()[0]
        lines.append(f"  s{index}[{quote_for_mermaid(headline, *_add_bullets(_describe_operations(part)))}]")
        for source in _list_sources(part):
            arrow = "==>" if source.plan is not None and source.plan.is_awaited else "-->"
            if notes := _describe_source(source, senders):
                arrow += f"|{quote_for_mermaid(*_add_bullets(notes))}|"
            lines.append(f"  {topic_ids[str(source.topic)]} {arrow} s{index}")
        written_topics = {operation.topic for operation in part.operations if operation.parents and operation.topic}
        lines += [f"  s{index} --> {topic_ids[topic]}" for topic in sorted(written_topics)]
    return "\n".join(lines)


def _add_bullets(notes: list[str]) -> list[str]:
    """Show where each note begins, because Mermaid wraps long lines."""
    return [f"• {note}" for note in notes]


def _list_used_parts(application: Application) -> list[SubtopologyDescription]:
    """Return the subtopologies of the latest start, each after those that send to it."""
    parts = [part for part in application.parts if part.operations]
    return sorted(parts, key=lambda part: max(source.place for source in _list_sources(part)))


def _list_sources(part: SubtopologyDescription) -> list[Operation]:
    return [operation for operation in part.operations if not operation.parents]


def _find_senders(application: Application) -> dict[str | None, str]:
    """Return the name of the subtopology that writes each internal topic."""
    internal_topics = {topic for part in application.parts for topic in part.internal}
    senders: dict[str | None, str] = {}
    for part in application.parts:
        for operation in part.operations:
            if operation.operation == "sink" and operation.topic in internal_topics:
                senders[operation.topic] = part.name
    return senders


def _describe_source(source: Operation, senders: dict[str | None, str]) -> list[str]:
    """Return what is special about a topic that a subtopology reads."""
    plan = source.plan
    if plan is None:
        return []
    notes = []
    if plan.reference:
        notes.append(REFERENCE_NOTES.get(plan.reference, "can be reference data"))
    if plan.copy_of:
        notes.append(f"is a copy of {plan.copy_of}")
    if plan.is_awaited:
        results = " and its held results" if plan.awaits_held_results else ""
        notes.append(f"is awaited: the task waits for {senders[source.topic]}{results}")
    elif source.topic in senders:
        notes.append(f"is not awaited: the task is in a cycle with {senders[source.topic]}")
    if plan.delay_ms is not None:
        notes.append(f"is up to {format_span(plan.delay_ms[1])} behind the stream time")
    return notes


def _describe_operations(part: SubtopologyDescription) -> list[str]:
    """Return a sentence for each stored copy, each delay, and each store that keeps rows for delayed lookups."""
    notes = []
    for operation in part.operations:
        plan = operation.plan
        if plan is None or not operation.parents:
            continue
        if plan.copy_of:
            notes.append(f"{operation.name} is a copy of {plan.copy_of}")
        if plan.delay_ms is not None:
            notes.append(f"{operation.name} holds results back {_format_delay(*plan.delay_ms)}")
        if plan.delayed_lookups:
            notes.append(f"{operation.name} keeps replaced rows for {', '.join(plan.delayed_lookups)}")
    return notes


def _format_delay(min_ms: int, max_ms: int) -> str:
    if max_ms == 0:  # timers, and rows that expire
        return "until they are due"
    if format_span(min_ms) == format_span(max_ms):
        return f"for {format_span(max_ms)}"
    if min_ms <= 1:
        return f"for up to {format_span(max_ms)}"
    return f"for {format_span(min_ms)} to {format_span(max_ms)}"


def format_span(span_ms: int) -> str:
    """Format a duration such as `1h 10m`."""
    # Each inclusive limit on the way adds 1 ms to a delay, which would only confuse the reader.
    if span_ms > 1_000 and span_ms % 1_000 < 10:
        span_ms -= span_ms % 1_000
    parts = []
    for unit, unit_ms in UNITS_MS.items():
        count, span_ms = divmod(span_ms, unit_ms)
        if count:
            parts.append(f"{count}{unit}")
    return " ".join(parts)
