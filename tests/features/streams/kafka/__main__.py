"""Records what Kafka Streams puts out. It needs Java and Maven.

    python -m tests.features.streams.kafka                    # everything, in some minutes
    python -m tests.features.streams.kafka windows            # one file

It writes one file for each family of topologies, such as windows.json:

    {"inputs": {scenario: [[topic, key, value, timestamp], ...]},
     "outputs": {topology: {scenario: [[[key, value, timestamp], ...] for each record of the input]}}}

A key of a window is [key, start, end]. `null` is a tombstone.
"""

import json
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path

from tests.features.streams.kafka.scenarios import FAMILIES, INPUTS
from tests.support import kafka_jars

HERE = Path(__file__).parent


def compact(value: object) -> str:
    return json.dumps(value, separators=(",", ":"))


def written(inputs: Mapping[str, object], outputs: dict[str, dict[str, object]]) -> str:
    """Return JSON with one scenario a line."""

    def lines(scenarios: Mapping[str, object]) -> str:
        return "{\n" + ",\n".join(f"{compact(name)}:{compact(value)}" for name, value in scenarios.items()) + "}"

    topologies = ",\n".join(f"{compact(name)}:{lines(scenarios)}" for name, scenarios in outputs.items())
    return f'{{"inputs":{lines(inputs)},\n"outputs":{{\n{topologies}}}}}\n'


def record(jars: Path, topologies: dict[str, list[str]]) -> str:
    """Run topologies in Kafka Streams, and return the content of their file."""
    inputs = {name: INPUTS[name] for name in INPUTS if any(name in names for names in topologies.values())}
    with tempfile.TemporaryDirectory() as folder:
        words = kafka_jars.java(jars, str(HERE / "Recorder.java"), folder, memory_mb=1024)
        wanted = json.dumps({"inputs": inputs, "topologies": topologies})
        done = subprocess.run(words, input=wanted, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(done.stderr[-3000:])
    answers = json.loads(done.stdout)
    return written(inputs, {name: {each: answers[name][each] for each in names} for name, names in topologies.items()})


if __name__ == "__main__":
    jars = kafka_jars.jars()
    if isinstance(jars, str):
        sys.exit(jars)
    for family in sys.argv[1:] or FAMILIES:
        (HERE / f"{family}.json").write_text(record(jars, FAMILIES[family]))
