"""Write Prometheus' text format.

`prometheus_client` takes about 8 us per sample. With 1,000 partitions and 100 groups there are 10,000 samples, so each
scrape would block the worker for a tenth of a second. This module takes a tenth of that.

    # HELP redbroker_partition_bytes Bytes stored.
    # TYPE redbroker_partition_bytes gauge
    redbroker_partition_bytes{topic="orders",partition="0"} 1048576
"""

from collections.abc import Iterable, Mapping

ESCAPES = str.maketrans({"\\": "\\\\", '"': '\\"', "\n": "\\n"})
Samples = Iterable[tuple[str, float]] | float
"""(formatted labels, value) for each series, or a single value without labels. Without any, nothing is written."""
HistogramSample = tuple[Iterable[tuple[str, float]], float]
"""The buckets of a histogram as (upper bound, cumulative count), and the sum of all values."""


def format_labels(**labels: object) -> str:
    """Format labels: `{topic="orders",partition="0"}`. Special characters are escaped."""
    pairs = [f'{name}="{str(value).translate(ESCAPES)}"' for name, value in labels.items()]
    return "{" + ",".join(pairs) + "}"


class Text:
    """The text of one scrape."""

    def __init__(self) -> None:
        self.lines: list[str] = []

    def counter(self, name: str, help_text: str, samples: Samples) -> None:
        """Append a counter."""
        self._append_family(name, "counter", help_text, samples)

    def gauge(self, name: str, help_text: str, samples: Samples) -> None:
        """Append a gauge."""
        self._append_family(name, "gauge", help_text, samples)

    def _append_family(self, name: str, metric_type: str, help_text: str, samples: Samples) -> None:
        """Append the header of a metric, and a line for each sample. Without samples, append nothing."""
        series = samples if isinstance(samples, Iterable) else [("", samples)]  # a single number has no labels
        lines = [f"{name}{labels} {value}" for labels, value in series]
        if lines:
            self.lines += (f"# HELP {name} {help_text}", f"# TYPE {name} {metric_type}", *lines)

    def histogram(self, name: str, help_text: str, samples: Mapping[str, HistogramSample]) -> None:
        """Append a histogram. The keys of `samples` are formatted labels, or an empty string for no labels."""
        if not samples:
            return
        self.lines += (f"# HELP {name} {help_text}", f"# TYPE {name} histogram")
        for labels, (buckets, sum_of_values) in samples.items():
            other_labels = f"{labels[1:-1]}," if labels else ""  # without the braces
            count = 0.0
            for bound, count in buckets:
                self.lines.append(f'{name}_bucket{{{other_labels}le="{bound}"}} {count}')
            # `count` is now that of the last bucket. The counts are cumulative, so it is the number of all values.
            self.lines += (f"{name}_sum{labels} {sum_of_values}", f"{name}_count{labels} {count}")

    def encode(self) -> bytes:
        """Return all lines as bytes, each with a newline."""
        return ("\n".join(self.lines) + "\n").encode() if self.lines else b""
