"""What RedBroker returns to scripts and dashboards: JSON, HTTP, metrics and logs of a running cluster."""

import contextlib
import io
import logging
import re
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import httpx
import orjson
import pytest
from prometheus_client import generate_latest
from prometheus_client.parser import text_string_to_metric_families

from redbroker.base.logs import StderrHandler
from redbroker.broker import server
from redbroker.broker.server import Server
from redbroker.cli.serve import collect_addresses, print_ready
from tests.interface.commands import commands
from tests.interface.stage import Stage, a_stage
from tests.support.apps import host_of
from tests.support.command import command
from tests.support.servers import wait_until

COMMANDS = """
acl add Ann --consumer --topic Orders --group Billing
acl list
acl remove Ann --yes
bench -n 1000
cluster status
cluster init --voters {url} --shard {shard} --copies-min 1
config --set log.retention.ms=7d
config
consume Orders -H
dlq list
dlq list Dead
dlq show Dead
dlq resend Dead --all --yes
doctor
group list
group describe Billing
lag
produce Orders --file {file}
queue list
queue describe Mails
queue jobs Mails
queue pause Mails
queue resume Mails
queue redrive Mails --yes
queue run Mails Newsletter
queue cancel Mails Newsletter --yes
quota set --user Ann --produce 1MB/s
quota list
quota remove --user Ann
services
size --per-day 10GB --keep 7d --local 1h
streams list
streams describe Shop
tier check
tier status --partitions
topic create Copy-1 -c retention.ms=7d
topic list --sizes
topic describe Copy-1
topic config Copy-1
topic add-partitions Copy-1 --to 5
topic copy Orders Copy-2
group seek New --to start -t Orders --yes
topic erase Orders --key ann --dry-run
topic erase Orders --key ann --yes
group delete New --yes
topic trim Orders --before end --yes
topic delete Copy-1 Copy-2 --yes
queue empty Mails --yes
transaction list
transaction describe Shop
transaction abort Shop --yes
transaction settle Orders --outcome abort --yes
user create Ann --password-file {file}
user list
user delete Ann --yes
version
"""
ELSEWHERE = """
mirror finish {worker} Orders
mirror status {worker}
tier recover --only-read --dry-run
"""
"""These write to another cluster."""
EXITS = """
doctor --strict
lag --max 0
topic create
topic describe Nothing
"""
KINDS = {str: "text", bool: "flag", int: "number", float: "number"}


def outputs() -> Iterator[str]:
    """All lines. Each has the place of a value as jq writes it, and its kind if it was ever set."""
    kinds: dict[str, set[str]] = {}
    for name, kind in _recorded():
        kinds.setdefault(name, set()).update(filter(None, [kind]))
    yield from (f"{name}: {' or '.join(sorted(found))}" if found else name for name, found in kinds.items())
    yield from _close_reasons()
    yield from _log()


def _recorded() -> Iterator[tuple[str, str]]:
    with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        (bucket := Path(folder, "bucket")).mkdir(0o700)
        (file := Path(folder, "file")).write_text("1234567890")  # an order, and a password
        with _audit_log() as lines, a_stage(bucket) as stage:
            patch.setenv("REDBROKER_STORAGE_URL", stage.url)
            patch.setenv("REDBROKER_TIER_URL", bucket.as_uri())
            patch.setattr(
                "redbroker.broker.metrics.exporter.read_free_disk_bytes", AsyncMock(return_value=1)
            )  # if embedded
            patch.setattr("redbroker.cli.bench.SINGLE_APPEND_COUNT", 10)
            patch.setattr("redbroker.features.mirror.mirror.STILL_S", 0)
            patch.setattr(host_of(stage.app).declared.sender.schemas, "problems", lambda: {"Orders": "why"})
            yield from _values("RedBroker.health ", stage.app.health())
            yield from _metrics(generate_latest(stage.metrics).decode())
            places = {"file": file, "worker": f"127.0.0.1:{stage.worker.port}", "url": stage.url, "shard": stage.shard}
            for topic in ("Orders.Billing.retry-1", "Dead"):
                [record] = command("consume", topic, "--format", "json").lines
                yield from ((f"{topic} header {name}", "") for name, _ in orjson.loads(record)["headers"])
            formatted = command("consume", "Orders", "-f", r"%t %p %o %k %s %h 100%%\t|\n").out
            yield "redbroker consume -f", repr(formatted)
            yield from _commands(COMMANDS.format(**places))
            for line in EXITS.strip().splitlines():
                yield f"exit code of redbroker {line}", str(command(*line.split()).code)
            patch.setenv("REDBROKER_KEY_PREFIX", "elsewhere")
            yield from _commands(ELSEWHERE.format(**places))
            assert stage.worker.http is not None
            yield from _ready(stage.worker)
            yield from _http(f"http://127.0.0.1:{stage.worker.http.port}")
            patch.delenv("REDBROKER_KEY_PREFIX")
            yield from _after_faults(stage, bucket)
            wait_until(lambda: any("remove password" in line for line in lines))
        for line in lines:
            yield from _values("audit log ", orjson.loads(line))


def _after_faults(stage: Stage, bucket: Path) -> Iterator[tuple[str, str]]:
    """What monitoring sees when something is wrong."""
    assert stage.worker.http is not None
    stage.worker.broker.leaving = True
    for path in ("/livez", "/readyz", "/healthz"):
        response = httpx.get(
            f"http://127.0.0.1:{stage.worker.http.port}{path}", timeout=20, trust_env=False, verify=False
        )
        yield f"GET {path} of a worker that stops", str(response.status_code)
    for path in bucket.glob("*/log/*/*/*"):
        path.unlink()
    yield "exit code of redbroker tier check if records are lost", str(command("tier", "check").code)
    stage.replica.kill()
    wait_until(lambda: command("cluster", "status").code != 0)
    yield "exit code of redbroker cluster status if a copy is missing", str(command("cluster", "status").code)


def _commands(lines: str) -> Iterator[tuple[str, str]]:
    names = {line.removeprefix("redbroker ") for line in commands() if ": " not in line}
    for line in lines.strip().splitlines():
        words = line.split()
        result = command(*words, "--format", "json")
        assert result.out, f"{line}: {result.err}"
        name = " ".join(words[: 1 + (" ".join(words[:2]) in names)])
        for each in result.out.splitlines():
            yield from _values(f"redbroker {name} ", orjson.loads(each))


def _ready(worker: Server) -> Iterator[tuple[str, str]]:
    """What a worker prints when it has started: scripts wait for this line, and read the addresses."""
    settings = worker.settings.model_copy(update={"log_format": "json"})
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        print_ready(settings, collect_addresses(worker, worker.engine, "http://127.0.0.1:9644"), workers=1)
    return _values("redbroker worker ", orjson.loads(printed.getvalue().partition("\n")[0]))


def _http(url: str) -> Iterator[tuple[str, str]]:
    for path in ("/livez", "/readyz", "/healthz", "/metrics"):
        response = httpx.get(url + path, timeout=20, trust_env=False, verify=False)
        yield f"GET {path}", str(response.status_code)
        if path == "/healthz":
            yield from _values("GET /healthz ", response.json())
        if path == "/metrics":
            yield from _metrics(response.text)


def _close_reasons() -> Iterator[str]:
    """Why workers close connections. Most of these labels appear only after a fault."""
    for module in Path(server.__file__).parent.rglob("*.py"):
        for reason in re.findall(r'(?:\.close|\.count_closed|CloseConnection)\(\s*"(\w+)"', module.read_text()):
            yield f"redbroker_connections_closed_total reason = {reason}"


def _log() -> Iterator[str]:
    """The fields of a line in the log of workers."""
    parts = {"name": "redbroker", "levelname": "ERROR", "exc_info": (ValueError, ValueError(), None)}
    line = StderrHandler("json").format(logging.makeLogRecord(parts))
    return (f"log {place}: {kind}" for place, kind in _values("", orjson.loads(line)) if kind)


@contextlib.contextmanager
def _audit_log() -> Iterator[list[str]]:
    """The lines of the audit log."""
    lines: list[str] = []
    handler = logging.Handler()
    log = logging.getLogger("redbroker.audit")
    handler.emit = lambda record: lines.append(record.getMessage())  # type: ignore[method-assign]
    log.addHandler(handler)
    yield lines
    log.removeHandler(handler)


def _values(place: str, value: Any) -> Iterator[tuple[str, str]]:
    """Each value of a JSON document. `*` stands for keys that are names of the user."""
    if isinstance(value, dict):
        for key, inner in value.items():
            yield from _values(f"{place}.{key if re.fullmatch('[a-z][a-z_]*', key) else '*'}", inner)
    elif isinstance(value, list | tuple):
        place = f"{place}{'.' * place.endswith(' ')}[]"
        yield place, ""
        for inner in value:
            yield from _values(place, inner)
    else:
        yield place, KINDS.get(type(value), "")
        if place.endswith(".event") and " " not in value:  # no sentence: scripts select by these words
            yield f"{place} = {value}", ""


def _metrics(text: str) -> Iterator[tuple[str, str]]:
    """Each metric with its labels, and their values that are words of RedBroker: dashboards select by them."""
    for family in text_string_to_metric_families(text):
        name = f"{family.name}_total" if family.type == "counter" else family.name
        labels = {label for sample in family.samples for label in sample.labels} - {"le"}
        yield name, f"{family.type} {{{', '.join(sorted(labels))}}}"
        if name == "redbroker_problem":  # which problems the stage has depends on the speed of the machine
            continue
        words = {each for sample in family.samples for each in sample.labels.items()}
        yield from ((f"{name} {label} = {word}", "") for label, word in words if re.fullmatch("[a-z][a-z_ ]*", word))
