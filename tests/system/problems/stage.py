"""A storage with a worker and a console, and what each view shows of it."""

import asyncio
import contextlib
import html
import re
import shlex
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple
from unittest import mock

from prometheus_client.parser import text_string_to_metric_families

from redbroker import Connection
from redbroker.engine import Engine
from tests.broker.metrics.test_exporter import workers
from tests.support.clusters import Cluster, a_master
from tests.support.command import Result, command
from tests.support.console import Site, running_console, sample_again
from tests.support.doctor_slots import a_small_cluster
from tests.support.servers import Server

Layout = Literal["single", "replica", "cluster"]
SEVERITY_BY_TONE = {"bad": "critical", "warn": "warning"}


class Seen(NamedTuple):
    """What the views show. A view that fails by design while Redis does is left out."""

    lists: dict[str, list[tuple[str, str]]]
    """By view: the id and the severity of each problem, in its order."""
    colours: dict[str, dict[str, str]]
    """By view: the severity of each service that has a colour."""
    headline: tuple[str | None, str]
    problems: list[Any]
    metrics: str


@dataclass
class Stage:
    url: str
    servers: list[Server]
    cluster: Cluster | None
    connection: Connection
    worker: Any
    site: Site
    stack: contextlib.AsyncExitStack

    @property
    def engine(self) -> Engine:
        return self.connection.engine

    async def run(self, line: str) -> Result:
        """Run a command line that begins with `redbroker`."""
        with mock.patch("redbroker.cli.signal"):  # only the main thread can set a handler
            return await asyncio.to_thread(command, *shlex.split(line)[1:], "--storage", self.url)

    async def look(self, *, has_redis: bool) -> Seen:
        """Read all views."""
        lists = {}
        colours = {}
        problems = []
        if has_redis:
            await self.worker.engine.groups.refresh_list()
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(sample_again(), self.site.loop))
            problems = (await self.run("redbroker doctor --format json")).json["problems"]
            lists["doctor"] = [(problem["id"], problem["severity"]) for problem in problems]
            result = await self.run("redbroker services --format json")
            if "Redis rejects writes" not in result.err:
                lists["services"] = [(problem["id"], problem["severity"]) for problem in result.json["problems"]]
                colours["services"] = {
                    row["name"]: row["severity"] for row in result.json["services"] if row["severity"]
                }

        pages = {path: (await asyncio.to_thread(self.site.get, path)).text for path in ("/", "/services")}
        for path, page in pages.items():
            lists[path] = re.findall(r'data-problem="(.*?)" data-severity="(\w+)"', html.unescape(page))
        boxes = re.findall(r'class="box service (bad|warn)[^>]* title="(.*?)"', pages["/services"])
        colours["map"] = {name: SEVERITY_BY_TONE[tone] for tone, name in boxes}
        [(tone, title)] = re.findall(r'<header class="headline (\w+)">\s*<h1>(.*?)</h1>', pages["/"], re.DOTALL)
        headline = (SEVERITY_BY_TONE.get(tone), html.unescape(re.sub("<[^>]+>", "", title)))

        metrics = (await self.worker.exporter.render()).decode()
        series = []
        for family in text_string_to_metric_families(metrics):
            if family.name == "redbroker_problem":
                series += [(sample.labels["id"], sample.labels["severity"]) for sample in family.samples]
        lists["metric"] = list(dict.fromkeys(series))
        return Seen(lists, colours, headline, problems, metrics)


@contextlib.asynccontextmanager
async def open_stage(layout: Layout) -> AsyncIterator[Stage]:
    async with contextlib.AsyncExitStack() as stack:
        cluster = None
        if layout == "cluster":
            cluster = stack.enter_context(a_small_cluster(2))
            servers = cluster.nodes
        else:
            servers = stack.enter_context(a_master(replicas=1 if layout == "replica" else 0))
        url = cluster.url if cluster else servers[0].url
        [worker] = await stack.enter_async_context(workers(url, 1))
        connection = await stack.enter_async_context(Connection(url))
        site = stack.enter_context(running_console(url))
        await asyncio.to_thread(site.get, "/topics")
        yield Stage(url, servers, cluster, connection, worker, site, stack)
