"""The path at which a reverse proxy shows the console."""

import re
from typing import Any

import pytest

from redbroker.broker.http.prefix import add_prefix_to_links, read_prefix, strip_prefix_from_path
from tests.support.console import Site, running_console
from tests.support.servers import Server


def request(path: str, prefix: str) -> dict[str, Any]:
    """Return the part of a request that counts."""
    return {"path": path, "headers": [(b"x-forwarded-prefix", prefix.encode())]}


@pytest.mark.parametrize(
    ("sent", "prefix"),
    [
        ("/redbroker", "/redbroker"),
        ("/tools/redbroker/", "/tools/redbroker"),
        ("", ""),
        ("/", ""),
        ("//evil.example", ""),
        ("https://evil.example", ""),
        ('/"><script>', ""),
        ("/a, /b", ""),
    ],
)
def test_only_a_path_is_a_prefix(sent: str, prefix: str) -> None:
    assert read_prefix(request("/", sent)) == prefix


def test_the_proxy_may_remove_the_prefix_or_not() -> None:
    for path, known in {"/a": "/", "/a/": "/", "/a/topics": "/topics", "/topics": "/topics", "/ab": "/ab"}.items():
        assert strip_prefix_from_path(request(path, "/a")) == known


def test_text_that_looks_like_a_link_stays() -> None:
    page = '<a href="/topics" title="/topics">href=&#34;/topics&#34;</a>'
    assert add_prefix_to_links(page, request("/", "/a")) == page.replace('href="/', 'href="/a/')


@pytest.mark.slow
def test_all_links_and_redirects_lead_through_the_proxy(valkey: Server) -> None:
    def check(site: Site, path: str) -> None:
        response = site.get(path, headers={"X-Forwarded-Prefix": "/a"})
        assert response.status_code == 200, path
        links = re.findall(r' (?:href|src|action|[a-z]+-(?:get|post|url))="(/[^"]*)"', response.text)
        assert len(links) > 10
        assert all(link.startswith("/a/") for link in links), path

    with running_console(valkey.url, http_allow_anonymous=True) as site:
        site.run(lambda connection: connection.engine.topics.create("orders", 1))
        for path in ("/", "/topics", "/topics/orders", "/topics/orders/change", "/groups", "/queues", "/dead-letters"):
            check(site, path)
            check(site, f"/a{path}")
        found = site.get("/a/find?name=orders", headers={"X-Forwarded-Prefix": "/a"})
        assert found.headers["location"] == "/a/topics/orders"
