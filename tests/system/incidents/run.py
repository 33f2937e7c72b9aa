"""Causes incidents, each on a stage of its own and most at once, and returns what a person has seen."""

import contextlib
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from tests.system.incidents import shop
from tests.system.incidents.alertmanager import Notification
from tests.system.incidents.large_numbers import Number, read_large_numbers
from tests.system.incidents.replay import Samples, download_series
from tests.system.incidents.stage import SCRAPE_S, Headline, Stage
from tests.system.incidents.table import Incident

TRAFFIC_S = 15
LOOK_S = 15


@dataclass
class Observation:
    """What an incident has shown in real time. Times are seconds since it began."""

    folder: Path
    notifications: list[Notification]
    headlines: dict[int, Headline]
    numbers: dict[str, Number]
    """At the end."""
    recording: dict[str, Samples]
    incident_index: int
    """The last sample of the recording before the incident."""


def observe(stage: Stage, incident: Incident, duration_s: int) -> Observation:
    """Open the shop, cause the incident, and watch it."""
    time.sleep(2 * SCRAPE_S)  # the recording begins with idle samples
    opened_s = time.time()
    stage.switch_on(shop.OPEN)
    time.sleep(TRAFFIC_S)
    incident.cause(stage)
    began_s = time.time()

    headlines = {}
    for time_s in range(LOOK_S, duration_s + 1, LOOK_S):
        time.sleep(max(0, began_s + time_s - time.time()))
        headlines[time_s] = stage.read_headline()

    incident_index = int(began_s - opened_s) // SCRAPE_S + 1
    start_s = began_s - incident_index * SCRAPE_S
    return Observation(
        folder=stage.folder,
        notifications=[sent._replace(time_s=sent.time_s - began_s) for sent in stage.alertmanager.notifications],
        headlines=headlines,
        numbers=read_large_numbers(stage.prometheus),
        recording=download_series(stage.prometheus, start_s, incident_index + duration_s // SCRAPE_S + 1),
        incident_index=incident_index,
    )


def observe_all(folder: Path, incidents: Sequence[Incident], duration_s: int) -> dict[str, Observation]:
    """Return the observation of each incident, by its name."""
    observations = {}
    if together := [incident for incident in incidents if not incident.runs_alone]:
        observations |= observe_at_once(folder, together, duration_s)
    for incident in incidents:
        if incident.runs_alone:
            observations |= observe_at_once(folder, [incident], duration_s)
    return observations


def observe_at_once(folder: Path, incidents: Sequence[Incident], duration_s: int) -> dict[str, Observation]:
    """Return the observation of each incident, by its name. None begins before all stages are ready."""
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(len(incidents)) as threads:
        stages = [Stage(folder / incident.name, has_replica=incident.has_replica) for incident in incidents]
        list(threads.map(stack.enter_context, stages))
        observations = threads.map(observe, stages, incidents, [duration_s] * len(incidents))
        return {incident.name: seen for incident, seen in zip(incidents, observations, strict=True)}
