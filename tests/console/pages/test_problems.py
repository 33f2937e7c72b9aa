"""The list of problems on the pages of the console, and its buttons."""

import re
import time
from typing import Any

import pytest

from redbroker import Connection
from redbroker.admin.reports.problem_rows import Problem, Severity, build_problem
from redbroker.admin.reports.problems import listing
from redbroker.engine.groups.offsets import Commit
from redbroker.security.acls import CLUSTER_NAME, Operation, ResourceType
from tests.console.test_templates import GROUP, OUT_OF_SIGHT, PHONE, check_markup
from tests.console.text_browser import TextBrowser
from tests.support.console import Site, allow, as_alice, running_console
from tests.support.servers import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def planted(monkeypatch: pytest.MonkeyPatch) -> list[Problem]:
    """Problems that are on the list of each reader who sees the group billing."""
    problems: list[Problem] = []

    def find(facts: Any, *_: Any) -> list[Problem]:
        return [problem.copy() for problem in problems if "billing" in facts.groups]

    monkeypatch.setattr(listing, "find_waiting_work", find)
    return problems


async def create_group(connection: Connection) -> None:
    await connection.engine.topics.create("orders", 1)
    await connection.engine.offsets.commit("billing", [Commit("orders", 0, 0)])


def build(name: str = "billing", severity: Severity = "warning", fingerprint: str | None = "1") -> Problem:
    return build_problem(
        "stopped",
        severity,
        "group",
        name,
        sentence=f"Group {name} has no consumers",
        effect=f"Messages of `{name}` wait.",
        remedy="Start them.",
        fix="redbroker lag",
        since_ms=int(time.time() - 7_200) * 1000 if name == "billing" else None,
        readers=[(name, "orders")],
        fingerprint=fingerprint,
    )


def read_list(site: Site, path: str = "/services") -> list[tuple[str, str]]:
    return re.findall(r'data-problem="(.*?)" data-severity="(\w+)"', site.get(path).text)


def test_both_pages_have_all_problems_in_order_and_a_quiet_one_has_no_colour(
    site: Site, planted: list[Problem]
) -> None:
    site.run(create_group)
    planted += [build(severity="critical"), *map(build, "abcdefgh"), build("look", "info")]
    expected = [(problem["id"], problem["severity"]) for problem in planted]
    wait_until(lambda: read_list(site, "/") == read_list(site) == expected)
    assert re.search(r'"headline bad">\s*<h1><a href="/group\?name=billing">Group billing', site.get("/").text)
    assert re.search(r"began 2 h \d m ago Messages of billing wait. Start them. redbroker lag", site.text("/"))
    for path in ("/topics", "/groups"):
        assert re.search('class="badge bad".*>stopped<', site.get(path).text)
    assert read_list(site, "/group?name=billing") == expected[:1]

    planted[:] = [build(severity="info")]
    assert not re.search("<h1>.*billing", site.get("/").text)
    assert not re.search("badge (bad|warn)", site.get("/topics").text + site.get("/services").text)


@pytest.mark.parametrize(("button", "after_more"), [("Dismiss", "warning"), ("Dismiss always", "dismissed")])
def test_a_dismissal_shows_at_once_and_can_be_undone(
    site: Site, planted: list[Problem], button: str, after_more: str
) -> None:
    site.run(create_group)
    planted.append(build())
    browser = TextBrowser(site, "/services")
    second_browser = TextBrowser(site, "/services")
    for clicking in (browser, second_browser):
        clicking.submit(button)
        assert clicking.path == "/services"
        assert "1 dismissed problem" in clicking.text
    planted[0] = build(fingerprint="2")
    assert read_list(site) == [("stopped:billing", after_more)]
    planted[0] = build()
    for clicking in (browser, second_browser):
        clicking.submit("Restore")
        assert "1 problem" in clicking.text
    wait_until(lambda: "restored the problem stopped:billing" in site.text("/audit"))
    assert "dismissed the problem stopped:billing" in site.text("/audit")


def test_a_click_dismisses_no_more_than_the_page_has_shown(site: Site, planted: list[Problem]) -> None:
    site.run(create_group)
    for button, later, severity in (
        ("Dismiss", build(fingerprint="2"), "warning"),
        ("Dismiss always", build(severity="critical"), "critical"),
        ("Dismiss always", build(fingerprint=None), "warning"),
        ("Dismiss always", build(fingerprint="2"), "dismissed"),
    ):
        planted[:] = [build()]
        browser = TextBrowser(site, "/services")
        planted[:] = [later]
        browser.submit(button)
        assert ("has changed" in browser.text) == (severity != "dismissed")
        assert read_list(site) == [("stopped:billing", severity)]


def test_a_dismissal_needs_alter_on_the_cluster_and_a_visible_problem(guarded: Site, planted: list[Problem]) -> None:
    guarded.run(create_group)
    planted.append(build())
    path = "/problems?id=stopped:billing"
    form = {"change": "dismiss", "severity": "warning", "mark": "1", "back": "//127.0.0.1"}
    with running_console(guarded.storage, may_change=False) as read_only:
        wait_until(lambda: "redbroker doctor --dismiss stopped:billing" in read_only.text("/"))
        assert "Dismiss" not in read_only.text("/")
        assert read_only.text("/").count("You cannot dismiss or restore problems here. This console is read-only") == 1
        assert read_only.get(path).status_code == 405
        assert read_only.post(path, **form).status_code == 400
    assert as_alice(guarded, "POST", path, form).status_code == 403
    guarded.run(lambda connection: allow(connection, CLUSTER_NAME, ResourceType.CLUSTER, Operation.ALTER))
    wait_until(lambda: "no longer on the list" in as_alice(guarded, "POST", path, form).text)
    guarded.run(lambda connection: allow(connection, "billing", ResourceType.GROUP, Operation.DESCRIBE))
    wait_until(lambda: as_alice(guarded, "POST", path, form).headers.get("location") == "/")


def test_unfolded_problems_stay_open_and_their_buttons_are_renewed(
    site: Site, tab: Any, planted: list[Problem]
) -> None:
    site.run(create_group)
    planted += [*map(build, "01234"), build(GROUP)]
    check_markup(site.get("/").text, "/")
    tab.set_viewport_size(PHONE)
    tab.clock.install()
    tab.goto("/services")
    tab.get_by_text("1 more problem").click()
    assert tab.evaluate(OUT_OF_SIGHT) == []
    planted[-1] = build("mails", fingerprint="2")
    tab.clock.run_for(5_000)
    tab.locator("[data-problem='stopped:mails']").get_by_role("button", name="Dismiss", exact=True).click()
    tab.get_by_text("1 dismissed problem").wait_for()
