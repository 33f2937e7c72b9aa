"""Runs each workload with each contender in several rounds, and computes the statistics.

The order of the contenders changes in each round (A B C, B C A, …). So a slow phase of the machine affects all of them.
Each ratio compares two values of the same round; the result is their median. Ratios are more reliable than values.

In a workload with `turns`, the contenders also alternate within a round, and each ratio compares values of one turn.

Beside an earlier commit, a row is *slower* if it is more than `SLOWER_FACTOR` times worse in every round. Noise can do
that in one round, so its workload gets further rounds until one clears the row, or `SLOWER_ROUNDS` agree.
"""

import contextlib
import math
import statistics
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import cast

from bench.contenders import EARLIER_OF, Contender
from bench.kafka import KAFKA
from bench.measures import MEASURES, Measure
from bench.runs import Sample, Samples, Sizes, Turns, Workload

WARM_UPS_MAX = 6  # times `warm_up_seconds`; transactions need the longest
FLAT = 0.9
SLOWER_FACTOR = 1.25
SLOWER_ROUNDS = 5


@dataclass
class Series:
    """The samples of one measure for one contender, one per successful round."""

    samples: list[Sample] = field(default_factory=list)
    ratios: list[float] = field(default_factory=list)
    to_kafka: list[float] = field(default_factory=list)
    to_earlier: list[float] = field(default_factory=list)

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

    @property
    def earlier_ratio(self) -> float | None:
        """The median of the ratios to the earlier commit, or None."""
        return statistics.median(self.to_earlier) if self.to_earlier else None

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


def compares_speed(workload: Workload, contenders: Sequence[Contender]) -> bool:
    """Whether a workload has a time or a rate, and runs with an earlier commit that is among the contenders."""
    earlier_names = [contender.name for contender in contenders if contender.name in EARLIER_OF.values()]
    has_earlier = any(name in workload.contenders for name in earlier_names)
    return has_earlier and any(MEASURES[name].is_speed for name in workload.measures)


def find_slower(results: Results, names: Iterable[str]) -> list[str]:
    """Return those of these measures that have been clearly slower than the earlier commit in every round."""
    slower = []
    for name in names:
        what = MEASURES[name]
        if what.is_speed and any(is_slower(what, series) for series in results.get(name, {}).values()):
            slower.append(name)
    return slower


def is_slower(what: Measure, series: Series) -> bool:
    """Whether even the best round is more than `SLOWER_FACTOR` times worse than the earlier commit."""
    if not series.to_earlier:
        return False
    if what.more_is_better:
        return max(series.to_earlier) < 1 / SLOWER_FACTOR
    return min(series.to_earlier) > SLOWER_FACTOR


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
    planned_rounds = 1 if workload.once else rounds
    for number in range(max(planned_rounds, SLOWER_ROUNDS)):
        if number < planned_rounds:
            title = f"{workload.name}, round {number + 1} of {planned_rounds}"
        elif find_slower(results, workload.measures):
            title = f"{workload.name}, round {number + 1}, because a row seems slower"
        else:
            break
        found: dict[str, Samples] = {}
        if workload.turns:
            progress(title)
            found = take_turns(workload, able, sizes, failures)
        else:
            for contender in rotate(able, number):
                progress(f"{title}: {contender.name}")
                with note_failure(workload, contender, failures):
                    found[contender.name] = cast(Samples, workload.run(contender, sizes))
        add_round(results, workload, found)
    return failures


def rotate(contenders: Sequence[Contender], number: int) -> list[Contender]:
    """Return the order of the contenders in the round or turn with this number."""
    shift = number % max(1, len(contenders))
    return [*contenders[shift:], *contenders[:shift]]


@contextlib.contextmanager
def note_failure(workload: Workload, contender: Contender, failures: list[Failure]) -> Iterator[None]:
    """Catch an exception, and add it to `failures`. A full run takes long, so it goes on without the row."""
    try:
        yield
    except Exception as error:
        failures.append(Failure(workload.name, contender.name, f"{type(error).__name__}: {error}"))


def take_turns(
    workload: Workload, contenders: Sequence[Contender], sizes: Sizes, failures: list[Failure]
) -> dict[str, Samples]:
    """Run one round in short turns, and return the samples by contender. One that fails is added to `failures`."""
    turns: dict[str, list[Samples]] = {contender.name: [] for contender in contenders}
    with contextlib.ExitStack() as stack:
        generators = {}
        for contender in contenders:
            generator = cast(Turns, workload.run(contender, sizes))
            generators[contender] = stack.enter_context(contextlib.closing(generator))
        for number in range(1 + workload.turns):
            for contender in rotate(contenders, number):
                has_failed = len(turns[contender.name]) < number
                if not has_failed:
                    with note_failure(workload, contender, failures):
                        turns[contender.name].append(next(generators[contender]))
    return {name: combine_turns(taken[1:]) for name, taken in turns.items() if len(taken) > workload.turns}


def combine_turns(turns: list[Samples]) -> Samples:
    """Return one sample for each measure, with the values of all turns and their median."""
    samples = {}
    for name in turns[0]:
        values = [turn[name].value for turn in turns]
        samples[name] = Sample(statistics.median(values), turns=values)
    return samples


def compute_ratio(sample: Sample, baseline: Sample) -> float:
    """Divide two samples of a round. If they have turns, return the median of the ratios within each turn."""
    if not sample.turns:
        return sample.value / baseline.value
    return statistics.median(own / other for own, other in zip(sample.turns, baseline.turns, strict=True))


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
            samples = cast(Samples, workload.run(contender, sizes))
            broker_us = sum(sample.cpu_us.get("broker", 0.0) for sample in samples.values())
            if seconds > sizes.warm_up_seconds and broker_us >= FLAT * least_us:
                return
            least_us = min(least_us, broker_us)


def add_round(results: Results, workload: Workload, found: dict[str, dict[str, Sample]]) -> None:
    """Store the samples of one round, with their ratios to the baseline, to Apache Kafka and to an earlier commit.

    A contender may lack a measure.
    """
    for name in workload.measures:
        for contender, samples in found.items():
            if name not in samples:
                continue
            series = results.setdefault(name, {}).setdefault(contender, Series())
            series.samples.append(samples[name])
            comparisons = (
                (MEASURES[name].baseline, series.ratios),
                (KAFKA, series.to_kafka),
                (EARLIER_OF.get(contender, ""), series.to_earlier),
            )
            for other, ratios in comparisons:
                baseline = found.get(other, {}).get(name)
                if baseline and baseline.value and contender != other:
                    ratios.append(compute_ratio(samples[name], baseline))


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
                    "to_earlier": None if series.earlier_ratio is None else round(series.earlier_ratio, 3),
                    "cpu_to_kafka": cpu_to_kafka(series, by_contender.get(KAFKA)),
                    "passes": passes(MEASURES[name], contender, series),
                    "cpu_us_per_record": {role: round(us, 3) for role, us in series.cpu_us().items()},
                }
                for contender, series in by_contender.items()
            },
        }
        for name, by_contender in results.items()
    }
