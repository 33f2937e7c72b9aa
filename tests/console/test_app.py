"""Every page of the console, and what all responses have in common."""

from typing import Any

import pytest

from redbroker import Admin, Connection, Producer
from redbroker.console.pages import topics
from redbroker.console.rendering import HERE
from tests.support.console import Site

pytestmark = pytest.mark.slow


async def fill(connection: Connection) -> None:
    """Create a topic with one message."""
    async with Admin(connection) as admin, Producer(connection) as producer:
        await admin.create_topic("orders", 2)
        await producer.send("orders", b"one", key=b"a")


def test_an_unknown_topic_has_a_page_with_a_similar_name(site: Site) -> None:
    site.run(fill)
    response = site.get("/topics/order")
    assert response.status_code == 404
    assert "there is no topic order; did you mean orders?" in response.text


def test_browsers_run_only_scripts_of_the_console(site: Site) -> None:
    for path in ("/", "/nothing", "/static/console.js"):
        assert "script-src 'self'" in site.get(path).headers["content-security-policy"]


def test_every_block_of_the_styles_is_closed() -> None:
    """A browser ignores all that follows an open block, and reports nothing."""
    styles = (HERE / "static" / "console.css").read_text()
    assert styles.count("{") == styles.count("}")


def test_wrong_addresses_and_forms_are_no_errors_of_the_console(site: Site) -> None:
    site.run(fill)
    many = "9" * 5_000
    for query in (f"partitions?page={many}", f"?ms={many[:400]}", f"?at={many}.1", f"?partition={many}"):
        assert site.get(f"/topics/orders{'' if query[0] == '?' else '/'}{query}").status_code in (200, 400), query[:20]
    assert site.get(f"/topics/orders/messages/0/{many}").status_code == 414
    for fields in ({"partition": many}, {f"field{number}": "" for number in range(1_001)}):
        assert site.post("/topics/orders/produce", **fields).status_code == 400
    assert site.post("/group/seek?name=billing", plan="[]").status_code == 400


@pytest.mark.parametrize(
    ("error", "status", "sentence"),
    [
        (MemoryError("canary"), 503, "needs more memory than the console may use; fix: show fewer"),
        (RuntimeError("canary"), 500, "The console failed. Its log has the reason."),
    ],
    ids=["memory", "unexpected"],
)
def test_a_page_that_fails_shows_a_sentence_and_nothing_of_the_error(
    site: Site, monkeypatch: pytest.MonkeyPatch, error: Exception, status: int, sentence: str
) -> None:
    def fail(*_: Any, **__: Any) -> None:
        raise error

    monkeypatch.setattr(topics, "render_page", fail)
    response = site.get("/topics")
    assert response.status_code == status
    assert sentence in response.text
    assert "canary" not in response.text
    assert "script-src 'self'" in response.headers["content-security-policy"]
