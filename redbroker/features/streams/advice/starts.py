"""The warnings about what a starting process finds in Redis."""

from redbroker.base.advice import Advice

PARTITIONS_KEPT = Advice(
    __name__,
    "{topic} keeps its {existing} partitions.",
    fix="declare partitions={existing}. It gets {declared} when the app is reset.",
    needs_reset=True,
)
SENDER_OUTDATED = Advice(
    __name__,
    "The streams of {application} run with code that does not fit this process, which only sends.",
    fix="update it",
)
TABLE_LACKS_ROWS = Advice(
    __name__,
    "{topic}:{partition} is a stream and a table, and begins at offset {offset} after a reset. The table lacks earlier"
    " rows.",
    fix="reset the app to the start.",
    needs_reset=True,
)
