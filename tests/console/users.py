"""Users of a console with ACLs, as its worker names them. `root` is a super user."""

import html
import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import httpx
import orjson
import pytest

from redbroker import Connection
from redbroker.admin.acls import build_acls, parse_resources
from redbroker.console.access import build_user_headers
from redbroker.engine.metadata.security import Security
from tests.support.console import QUICK, Site, running_console
from tests.support.servers import Server

PASSWORD = "canary-7d1e-ü"
PASSWORDS = {"password": PASSWORD, "again": PASSWORD}


@contextmanager
def with_acls(valkey: Server, **settings: Any) -> Iterator[Site]:
    """Run the console of a worker."""
    with running_console(valkey.url, **{"secret": "s", "acls": True, "super_users": ("root",), **settings}) as site:
        yield site


@dataclass
class Person:
    """A user with a login that the Kafka port accepts, too."""

    site: Site
    name: str = "root"

    @property
    def headers(self) -> dict[str, str]:
        pairs = build_user_headers("s", f"User:{self.name}", "10.0.0.7", kafka_login=True)
        return {name.decode(): value.decode() for name, value in pairs}

    def get(self, path: str) -> httpx.Response:
        return self.site.get(path, headers=self.headers)

    def post(self, path: str, /, **fields: str) -> httpx.Response:
        return httpx.post(self.site.url + path, data=fields, headers=self.headers | {"Origin": self.site.url}, **QUICK)

    def rows(self, path: str) -> list[str]:
        """Return the text of each row in the tables of a page."""
        response = self.get(path)
        assert response.status_code == 200, text_of(response)
        return [plain(row) for row in re.findall(r"<tr>\s*<td.*?</tr>", response.text, re.S)]


def plain(markup: str) -> str:
    return " ".join(html.unescape(re.sub(r"<[^>]+>", " ", markup.replace("<wbr>", ""))).split())


def text_of(response: httpx.Response) -> str:
    """Return a page without its tags."""
    return plain(response.text)


def acl(user: str, operations: str, *, deny: bool = False, **names: Any) -> dict[str, str]:
    """Return stored ACLs, for example `acl("ann", "read write", topic="orders")` or with `cluster=True`."""
    topics, groups, ids = ([names[each]] if each in names else [] for each in ("topic", "group", "id"))
    resources = parse_resources(topics, groups, ids, "cluster" in names)
    return {each.pack(): "" for each in build_acls(user, False, False, operations.split(), resources, [], deny)}


def store(site: Site, **tables: Any) -> Security:
    """Change users, ACLs or quotas, wait until the console uses them, and return all that Redis has."""

    async def work(connection: Connection) -> Security:
        if tables:
            await connection.engine.security.change(**tables)
        await connection.engine.security.load()
        return connection.engine.security

    security = site.run(work)
    if tables:
        Person(site).get("/access")
    return security


def audit_lines(caplog: pytest.LogCaptureFixture, event: str = "changed") -> list[dict[str, Any]]:
    """Return what the console has written to the audit log."""
    lines = [orjson.loads(each.message) for each in caplog.records if each.name == "redbroker.audit"]
    return [line for line in lines if line["event"] == event and line.get("api") == "console"]
