"""Runs `kafka-producer-perf-test` or `kafka-consumer-perf-test` of Apache Kafka, with the defaults of the tools.

Java's producer is then idempotent, has acks=all, and sends batches of 16 KiB. The rate is the one that the tool prints,
for the consumer without the time to join its group. The CPU time includes the start of the JVM.
"""

import os
import re
import subprocess
from typing import Any, Literal

from bench.clients import create_topic, run
from tests.support.kafka_jars import jars

JVM = ["-Xmx512M", "-server", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20", "-XX:InitiatingHeapOccupancyPercent=35"]
"""The options of the tools' scripts."""
TOOL_SECONDS_MAX = 150.0
PRODUCED = re.compile(r"(\d+) records sent, ([\d.]+) records/sec")


def run_tool(name: str, *arguments: str) -> tuple[list[str], float]:
    """Run a class of Kafka's tools. Return the lines that it prints, and its CPU time in seconds."""
    folder = jars()
    if isinstance(folder, str):
        raise RuntimeError(folder)
    before = os.times()  # Maven may have run
    options = [f"-Dlog4j2.configurationFile={folder}/log4j2.properties", "-Duser.language=en", "-cp", f"{folder}/lib/*"]
    command = ["java", *JVM, *options, f"org.apache.kafka.tools.{name}", *arguments]
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=TOOL_SECONDS_MAX, check=True)
    after = os.times()
    cpu_s = after.children_user - before.children_user + after.children_system - before.children_system
    return done.stdout.splitlines(), cpu_s


def read_producer_summary(lines: list[str]) -> tuple[int, float]:
    """Return how many records were acknowledged, and how many per second."""
    summary = PRODUCED.match(lines[-1])
    if summary is None:
        raise RuntimeError(f"the producer has printed no summary: {lines[-1]}")
    return int(summary[1]), float(summary[2])


def read_consumer_summary(lines: list[str]) -> tuple[int, float]:
    """Return how many records were read, and how many per second."""
    summary = dict(zip(lines[0].split(", "), lines[-1].split(", "), strict=True))
    return int(summary["data.consumed.in.nMsg"]), float(summary["fetch.nMsg.sec"])


def measure(
    role: Literal["produce", "consume"], bootstrap: str, topic: str, records: int, record_bytes: int
) -> dict[str, Any]:
    """Produce to a new topic, or consume it in a new group. Raises RuntimeError if a record is missing."""
    arguments = ["--bootstrap-server", bootstrap, "--topic", topic, "--num-records", str(records)]
    if role == "produce":
        create_topic(bootstrap, topic)
        arguments += ["--record-size", str(record_bytes), "--throughput", "-1"]
        lines, cpu_s = run_tool("ProducerPerformance", *arguments)
        served, records_per_s = read_producer_summary(lines)
    else:
        lines, cpu_s = run_tool("ConsumerPerformance", *arguments)
        served, records_per_s = read_consumer_summary(lines)
    if served != records:
        raise RuntimeError(f"Java could {role} {served} of {records} records")
    return {"records_per_s": records_per_s, "cpu_us": cpu_s / records * 1e6, "served": served}


if __name__ == "__main__":
    run(measure)
