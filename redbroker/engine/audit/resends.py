"""What the audit log says about resent or dismissed dead letters, in commands, the console and workers alike."""

from collections.abc import Collection, Sequence

LISTED_POSITIONS_MAX = 20
"""So many always fit into one field."""


def format_positions(positions: Sequence[tuple[int, int]], *, count: int) -> str:
    """Return the field `positions` for `count` dead letters, of which `positions` has at least the first ones."""
    listed = [f"{partition}:{offset}" for partition, offset in positions[:LISTED_POSITIONS_MAX]]
    if count > len(listed):
        listed.append("...")
    return " ".join(listed)


def format_resend_details(
    positions: Sequence[tuple[int, int]], *, count: int, targets: Collection[str], corrected_count: int
) -> dict[str, str]:
    """Return the fields for `count` dead letters, of which `positions` has at least the first ones.

    `targets` are the topics that they were sent to, and `corrected_count` is how many were sent with another value.
    """
    details = {"letters": str(count)}
    if targets:  # a worker leaves out those to which the user may not write
        details["to"] = ", ".join(targets)
    details["positions"] = format_positions(positions, count=count)
    if corrected_count:
        details["corrected"] = str(corrected_count)
    return details
