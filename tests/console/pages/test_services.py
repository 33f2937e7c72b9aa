"""The map of the services: with real apps, and in a browser with reports of a small and of a large system."""

import re
from collections.abc import Callable
from typing import Any
from unittest import mock

import pytest

from redbroker import Connection, Context, RedBroker, Retry
from redbroker.admin.reports import ReportRequest
from redbroker.admin.reports.problems.storage_state import StorageState
from redbroker.admin.reports.services import ServiceMap, load_service_map
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.console.pages import services
from redbroker.console.problem_report import ProblemReport
from redbroker.engine.reports import service_reporter
from tests.console.test_templates import GROUP, OUT_OF_SIGHT, PHONE, check_markup
from tests.console.users import Person, acl, store, text_of, with_acls
from tests.support.console import Site, running_console
from tests.support.servers import Server, wait_until
from tests.support.service_maps import (
    add_problems,
    build_company,
    build_report,
    build_shop,
    build_tangle,
    reads,
    writes,
)
from tests.support.waiting import until

Show = Callable[[ServiceMap], None]

POSITIONS = """() => Object.fromEntries([...document.querySelectorAll("#map-canvas .box")].map(
    (box) => [box.title, box.getBoundingClientRect().toJSON()]
))"""
FAULTS = """() => {
    const canvas = document.getElementById("map-canvas");
    const found = [];
    const overlap = (a, b) => a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom;
    const contains = (a, b) => a.left <= b.left && b.right <= a.right && a.top <= b.top && b.bottom <= a.bottom;
    const parts = [...canvas.querySelectorAll(".box, .arrow.fine")]
        .filter((part) => part.checkVisibility({ visibilityProperty: true }))
        .map((part) => ({ title: part.title, rect: part.getBoundingClientRect() }));
    parts.forEach(({ title, rect }, index) => {
        if (!contains(canvas.parentElement.getBoundingClientRect(), rect)) found.push(`${title} is cut`);
        for (const other of parts.slice(0, index)) {
            if (overlap(rect, other.rect)) found.push(`${title} covers ${other.title}`);
        }
    });

    const boxes = [...canvas.querySelectorAll(".box")].map(({ id, title, offsetLeft, offsetTop }) => {
        const { offsetWidth, offsetHeight } = document.getElementById(id);
        const [right, bottom] = [offsetLeft + offsetWidth, offsetTop + offsetHeight];
        return { id, title, left: offsetLeft, top: offsetTop, right, bottom };
    });
    const findBox = ({ x, y }, margin) => boxes.find(
        (box) => overlap(box, { left: x - margin, right: x + margin, top: y - margin, bottom: y + margin })
    );
    for (const { id, title, dataset } of canvas.querySelectorAll(".arrow")) {
        const path = canvas.querySelector(`[data-label=${id}] path`);
        const length = path.getTotalLength();
        const [start, end] = [path.getPointAtLength(0), path.getPointAtLength(length)];
        const joins = findBox(start, 9.9)?.id == dataset.left && findBox(end, 9.9)?.id == dataset.right;
        if (!joins || start.x >= end.x) found.push(`${title} does not join its boxes`);
        for (let position = 0; position < length; position += 25) {
            const box = findBox(path.getPointAtLength(position), -2);
            if (box) found.push(`${title} crosses ${box.title}`);
        }
    }
    return found;
}"""


@pytest.fixture
def show(monkeypatch: pytest.MonkeyPatch) -> Show:
    """Return a function that sets the report of the page."""

    def set_report(report: ServiceMap) -> None:
        async def load_problem_report(_: object, *, is_patient: bool, service: str) -> ProblemReport:
            return ProblemReport(report, StorageState())

        monkeypatch.setattr(services, "load_problem_report", load_problem_report)

    return set_report


async def run_shop(connection: Connection) -> None:
    """Let `billing` pass an order on to `shipping`, which gives up on it. Both stop afterwards."""
    billing = RedBroker(connection, service_name="billing")
    shipping = RedBroker(connection, service_name="shipping")
    orders = billing.topic("orders", partitions=1)
    payments = shipping.topic("payments", partitions=1)

    @orders.subscribe(group="billing")
    async def bill(order: Any, ctx: Context) -> None:
        await ctx.send("payments", order)

    @payments.subscribe(group="shipping", retry=Retry(attempts=1), dlq="payments.dlq")
    async def ship(payment: Any) -> None:
        raise LookupError("no carrier")

    async def is_reported() -> bool:
        links = (await load_service_map(connection.engine, ADMIN_EXTENSIONS, ReportRequest()))["links"]
        link_count = sum(link["topic"] == "payments" for link in links)
        return link_count == 2 and any(link["open_dead_letters"] for link in links)

    with mock.patch.multiple(service_reporter, FIRST_LOOK_S=0.02, LOOK_S=0.05, LAST_REPORT_S=10):
        async with shipping, billing:
            await orders.send(b"order 1")
            await until(is_reported)


def test_each_user_sees_the_part_of_real_services_that_it_may(valkey: Server) -> None:
    with with_acls(valkey) as site:
        site.run(run_shop)
        store(site, acls=acl("ann", "describe", topic="orders", group="billing"))
        everything = text_of(Person(site).get("/services"))
        assert everything.count("Open dead letters in payments.dlq") == 1
        assert "+1 topic" not in everything
        assert "billing writes payments" in everything
        assert "billing reads orders" in everything

        ann = Person(site, "ann")
        for path in ("/services", "/services?service=billing"):
            response = ann.get(path)
            assert "reads orders" in text_of(response)
            assert "payments" not in response.text
            assert "shipping" not in response.text
        assert ann.get("/services?service=shipping").status_code == 404
        assert "No service uses the topics and groups that you may see." in text_of(
            Person(site, "bob").get("/services")
        )


def test_without_redis_the_page_shows_no_old_map() -> None:
    with Server() as server, running_console(server.url) as site:
        site.run(run_shop)
        assert "billing writes payments" in site.text("/services")
        server.kill()
        wait_until(lambda: "does not reply" in site.text("/services"), 60)
        assert "billing" not in site.text("/services")


def test_the_page_blames_no_service_while_redis_rejects_writes() -> None:
    with Server() as server, running_console(server.url) as site:
        assert "No services yet." in site.text("/services")
        server.command("CONFIG", "SET", "min-replicas-to-write", 1)
        wait_until(lambda: "rejects all writes" in site.text("/services"))
        assert "There is no map" in site.text("/services?service=billing")
        server.command("CONFIG", "SET", "min-replicas-to-write", 0)
        wait_until(lambda: "No services yet." in site.get("/services").text)


def test_an_empty_cluster_has_a_link_to_the_page(site: Site) -> None:
    assert '<a href="/services">Services</a>' in site.get("/").text
    assert "No services yet." in site.text("/services")


def test_each_problem_is_said_once_without_scripts(site: Site, show: Show) -> None:
    report = build_company()
    [cart] = [service for service in report["services"] if service["name"] == "cart"]
    cart["health"] = "lags"
    cart["outboxes"] = [
        {"name": "box", "waiting": 120, "failed": 2, "oldest_s": 400, "has_relay": True, "seen_ms": 0, "health": "lags"}
        | {"outage_s": None, "problem": None, "severity": None}
    ]
    report = add_problems(report)
    show(report)
    page = site.get("/services").text
    text = site.text("/services")
    assert "5 problems" in text
    assert re.findall('data-problem="(.*?)"', page) == [problem["id"] for problem in report["problems"]]
    for problem in report["problems"]:
        assert text.count(problem["sentence"]) == 1
    tones = {name: tone for tone, name in re.findall(r'class="box service (bad|warn).*title="(.*)"', page)}
    assert tones == {"ledger": "bad", "cart": "bad", "purchasing": "warn", "search": "warn", "shipping": "warn"}
    assert not re.findall(r"\b(bad|warn|stopped|outage|behind|dead)\b", re.split("All services|</main>", page)[1])
    assert "purchasing reads inventory.created purchasing" in text
    assert "Group search is behind" in site.text("/services?service=search")
    focused_text = site.text("/services?service=cart")
    assert "host:1" in focused_text
    assert "box 120 2 6 m 40 s" in focused_text
    assert "purchasing" not in focused_text


def test_a_map_that_is_too_large_has_its_tables(site: Site, show: Show) -> None:
    links = [writes(f"writer-{number}", f"topic-{number}") for number in range(21)]
    links += [reads(f"reader-{reader}", f"topic-{number}") for reader in range(21) for number in range(21)]
    show(build_report(links))
    assert "too large to draw" in site.text("/services")
    assert 'id="map"' in site.get("/services?service=reader-1").text
    show(build_report([writes(f"writer-{number}", f"topic-{number}") for number in range(services.SERVICES_MAX + 1)]))
    assert "too large to draw" in site.text("/services")


@pytest.mark.slow
@pytest.mark.parametrize("build", [build_shop, build_company, build_tangle])
def test_nothing_overlaps_and_each_line_joins_its_boxes(tab: Any, show: Show, build: Callable[[], ServiceMap]) -> None:
    show(build())
    for path in ("/services", "/services?service=billing"):
        tab.goto(path)
        assert tab.locator("#map-canvas .service").first.is_visible()
        assert tab.evaluate(FAULTS) == []
        assert tab.locator("#map .scroll").evaluate("(view) => view.scrollWidth <= view.clientWidth")


@pytest.mark.slow
def test_each_part_leads_to_its_page(tab: Any, site: Site, show: Show) -> None:
    site.run(run_shop)
    for title, heading in (
        ("topic payments", "payments"),
        ("billing writes payments", "payments"),
        ("billing", "billing"),
    ):
        tab.goto("/services")
        tab.locator("#map-canvas").get_by_title(title, exact=True).click()
        tab.locator("h1", has_text=heading).wait_for()
    assert tab.url.endswith("/services?service=billing")
    tab.get_by_title("shipping reads payments: dead letters").click()
    tab.wait_for_url("**/dead-letters/payments.dlq")

    show(build_company())
    tab.goto("/services?service=billing")
    bundle = tab.locator("#map-canvas .bundle").first
    names = bundle.get_attribute("title").removeprefix("topics ").split(", ")
    bundle.click()
    tab.wait_for_url("**#links")
    assert tab.locator("#links td.data a").all_inner_texts() == names


@pytest.mark.slow
def test_a_refresh_moves_nothing_but_draws_a_new_service(tab: Any, show: Show) -> None:
    show(build_shop())
    tab.clock.install()
    tab.goto("/services")
    before = tab.evaluate(POSITIONS)
    assert sorted(before, key=lambda title: before[title]["x"]) == [
        "queue reminders", "orders", "topic placed", "billing", "topic payments", "shipping"
    ]  # fmt: skip
    tab.get_by_title("billing", exact=True).focus()

    show(build_shop(records_per_s=123_456, open_dead_letters=1_234_567))
    tab.clock.run_for(5_000)
    tab.locator("#map-canvas .line.warn").wait_for(state="attached")
    assert tab.get_by_title("shipping reads payments: dead letters").inner_text() == "123k/s"
    assert tab.evaluate(POSITIONS) == before
    assert tab.evaluate("document.activeElement.title") == "billing"

    show(build_report([*build_shop()["links"], reads("mails", "payments")]))
    tab.clock.run_for(5_000)
    tab.get_by_title("mails", exact=True).wait_for()
    assert tab.evaluate(FAULTS) == []


@pytest.mark.slow
def test_names_stay_text_and_a_phone_shows_the_chosen_service(tab: Any, site: Site, show: Show) -> None:
    outage = {"function": GROUP, "since_ms": 0, "duration_s": 1.0, "reason": GROUP, "members": []}
    outage |= {"holds_partition": False, "is_one_key": False, "others_succeed": False}
    show(build_report([writes("orders", "placed"), reads(GROUP, "placed", outage=outage)]))
    check_markup(site.get("/services").text, "/services")
    tab.set_viewport_size(PHONE)
    tab.goto("/services")
    assert tab.evaluate(OUT_OF_SIGHT) == []
    tab.locator("#map-canvas .service.bad").click()
    chosen = tab.locator("#map .chosen").bounding_box()
    assert 0 <= chosen["x"] <= PHONE["width"] - chosen["width"]
    assert tab.evaluate(OUT_OF_SIGHT) == []
    check_markup(site.get(tab.url.removeprefix(site.url)).text, tab.url)
