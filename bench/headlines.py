"""The ten figures with which docs/internals/benchmarks.md opens. Its other tables leave them out."""

from typing import NamedTuple

SERVICE = "a-service-with-a-database"
OTHERS = "the-sdk-streams-queues-and-more"
KAFKA = "beside-apache-kafka"


class Headline(NamedTuple):
    """A row. `section` has its method. `peers` has the titles of contenders, of which the row shows the best.

    Without peers, `ratio` is the measure that compares it with the same SQL in a loop.
    """

    title: str
    section: str
    measure: str
    peers: tuple[tuple[str, str], ...] = ()
    ratio: str = ""
    own: str = "valkey"


FASTSTREAM = (("faststream", "FastStream"),)
QUEUES = (("dramatiq", "Dramatiq"), ("taskiq", "Taskiq"), ("saq", "SAQ"))
APACHE_KAFKA = (("kafka", "Apache Kafka"),)
HEADLINES = (
    Headline(
        "a handler with an inbox and an outbox, on SQLAlchemy",
        SERVICE,
        "shop_near_rate_sqlalchemy",
        ratio="shop_near_ratio_sqlalchemy",
    ),
    Headline("the same with `batch=200`", "in-batches", "shop_batches_insert_rate", ratio="shop_batches_insert_ratio"),
    Headline("a handler with a result, on a backlog", "beside-faststream", "typed_memory_rate_async", FASTSTREAM),
    Headline("the same for a lone event, p50", "beside-faststream", "typed_memory_p50_async", FASTSTREAM),
    Headline("`await send`, one after another", "one-send", "one_send_near_await_plain", QUEUES[:1]),
    Headline("run jobs, 32 at once", "beside-other-job-queues", "queues_run", QUEUES),
    Headline("a stream that counts by key", OTHERS, "streams_count", (("quix", "Quix Streams"),)),
    Headline("send records of 100 B in bulk", OTHERS, "sdk_produce_100", (("tansu", "aiokafka"),)),
    Headline("Java's producer with its defaults, 100 B", KAFKA, "java_produce_100", APACHE_KAFKA, own="dev"),
    Headline("memory of an idle server, with storage", KAFKA, "idle_memory_all", APACHE_KAFKA, own="dev"),
)
HEADLINE_MEASURES = {name for headline in HEADLINES for name in (headline.measure, headline.ratio)}
