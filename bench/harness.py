"""Runs each workload with each contender in several rounds, and computes the statistics.

The order of the contenders changes in each round (A B C, B C A, …). So a slow phase of the machine affects all of them.
Each ratio compares two values of the same round; the result is their median. Ratios are more reliable than values.
"""

from __future__ import annotations

import contextlib
import math
import statistics
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from bench.contenders import EARLIER, Contender
from bench.kafka import KAFKA
from bench.measures import MEASURES, Measure
from bench.runs import Sample, Sizes, Workload

WARM_UPS_MAX = 6  # times `warm_up_seconds`; transactions need the longest
FLAT = 0.9


@dataclass
class Series:
    """The samples of one measure for one contender, one per successful round."""

    samples: list[Sample] = field(default_factory=list)
    ratios: list[float] = field(default_factory=list)
    to_kafka: list[float] = field(default_factory=list)

    @property
    def values(self) -> list[float]:
        return [sample.value for sample in self.samples]

    @property
    def median(self) -> float:
        return statistics.median(self.values)

    @property
    def ratio(self) -> float | None:
        """The median of the ratios to the baseline, or None."""
        return statistics.median(self.ratios) if self.ratios else None

    @property
    def kafka_ratio(self) -> float | None:
        """The median of the ratios to Apache Kafka, or None."""
        return statistics.median(self.to_kafka) if self.to_kafka else None

    def cpu_us(self) -> dict[str, float]:
        """The median CPU time per record, by role."""
        roles = self.samples[0].cpu_us if self.samples else {}
        return {role: statistics.median(sample.cpu_us.get(role, 0.0) for sample in self.samples) for role in roles}


#: measure -> contender -> series
Results = dict[str, dict[str, Series]]


@dataclass
class Failure:
    """A failed measurement."""

    workload: str
    contender: str
    reason: str


def choose(workloads: Sequence[Workload], wanted: Sequence[str]) -> list[Workload]:
    """The workloads whose name, or one of whose measures, begins with a wanted name. Without names, all."""
    if not wanted:
        return list(workloads)
    return [
        workload
        for workload in workloads
        if any(name.startswith(tuple(wanted)) for name in (workload.name, *workload.measures))
    ]


def measure(
    workload: Workload,
    contenders: Sequence[Contender],
    sizes: Sizes,
    rounds: int,
    results: Results,
    progress: Callable[[str], None],
) -> list[Failure]:
    """Run a workload, and add its results. A failed measurement is returned, and does not stop the others."""
    failures: list[Failure] = []
    able = [c for c in contenders if c.name in workload.contenders]
    for contender in able:
        if contender.warms_up and workload.warm:
            warm_up(workload, contender, sizes, progress)
    for turn in range(1 if workload.once else rounds):
        shift = turn % max(1, len(able))
        found: dict[str, dict[str, Sample]] = {}
        for contender in able[shift:] + able[:shift]:
            progress(f"{workload.name}, round {turn + 1} of {rounds}: {contender.name}")
            try:
                found[contender.name] = workload.run(contender, sizes)
            except Exception as error:  # a full run takes long, and goes on without a row
                failures.append(Failure(workload.name, contender.name, f"{type(error).__name__}: {error}"))
        add_round(results, workload, found)
    return failures


def warm_up(workload: Workload, contender: Contender, sizes: Sizes, progress: Callable[[str], None]) -> None:
    """Run a workload without storing the results, for some seconds, and as long as it needs less and less CPU time.

    If it fails, the rounds report the error.
    """
    progress(f"{workload.name}: {contender.name} warms up")
    began = time.monotonic()
    least_us = math.inf
    with contextlib.suppress(Exception):
        if callable(workload.warm):
            workload.warm(contender, sizes)
            return
        while (seconds := time.monotonic() - began) < WARM_UPS_MAX * sizes.warm_up_seconds:
            samples = workload.run(contender, sizes)
            broker_us = sum(sample.cpu_us.get("broker", 0.0) for sample in samples.values())
            if seconds > sizes.warm_up_seconds and broker_us >= FLAT * least_us:
                return
            least_us = min(least_us, broker_us)


def add_round(results: Results, workload: Workload, found: dict[str, dict[str, Sample]]) -> None:
    """Store the samples of one round, with their ratios to the baseline and to Apache Kafka.

    If an earlier commit has run, that is the baseline. A contender may lack a measure.
    """
    for name in workload.measures:
        first = EARLIER if EARLIER in found else MEASURES[name].baseline
        for contender, samples in found.items():
            if name not in samples:
                continue
            series = results.setdefault(name, {}).setdefault(contender, Series())
            series.samples.append(samples[name])
            for other, ratios in ((first, series.ratios), (KAFKA, series.to_kafka)):
                baseline = found.get(other, {}).get(name)
                if baseline and baseline.value and contender != other:
                    ratios.append(samples[name].value / baseline.value)


def passes(what: Measure, contender: str, series: Series) -> bool | None:
    """Whether the medians reach the target."""
    return what.passes(contender, series.median, series.ratio, series.kafka_ratio)


def servers_cpu_us(series: Series | None) -> float | None:
    """The median CPU time of broker and storage together per record, or None."""
    cpu = {} if series is None else series.cpu_us()
    return sum(us for role, us in cpu.items() if role != "client") or None


def cpu_to_kafka(series: Series, kafka: Series | None) -> float | None:
    """The ratio of the servers' CPU time per record to that of Apache Kafka, or None."""
    own = servers_cpu_us(series)
    other = servers_cpu_us(kafka)
    return round(own / other, 3) if own and other and series is not kafka else None


def as_json(results: Results) -> dict[str, object]:
    """The `measures` of a results file."""
    return {
        name: {
            "title": MEASURES[name].title,
            "unit": MEASURES[name].unit,
            "target": MEASURES[name].target,
            "contenders": {
                contender: {
                    "median": round(series.median, 3),
                    "min": round(min(series.values), 3),
                    "max": round(max(series.values), 3),
                    "values": [round(value, 3) for value in series.values],
                    "ratio": None if series.ratio is None else round(series.ratio, 3),
                    "ratios": [round(ratio, 3) for ratio in series.ratios],
                    "to_kafka": None if series.kafka_ratio is None else round(series.kafka_ratio, 3),
                    "cpu_to_kafka": cpu_to_kafka(series, by_contender.get(KAFKA)),
                    "passes": passes(MEASURES[name], contender, series),
                    "cpu_us_per_record": {role: round(us, 3) for role, us in series.cpu_us().items()},
                }
                for contender, series in by_contender.items()
            },
        }
        for name, by_contender in results.items()
    }
