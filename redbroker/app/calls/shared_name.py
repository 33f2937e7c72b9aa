"""Says if a handler and the stream application of another service read one topic under one name."""


def describe_shared_name(name: str, topic: str, other: str) -> str:
    """Return the line for the log. `other` is the part that was there first, such as `a stream application`.

    It is no reason to stop: in a rolling deploy, one of them may replace the other.
    """
    return (
        f"The name {name!r} is in use by {other} that also reads {topic}. Groups and stream applications share one set"
        " of names, so each of the two gets only a part of the records. Fix: use another name for the one that is new."
    )
