"""The pages of transactions."""

import re
from collections.abc import Iterator
from typing import Any

import pytest

from redbroker import Connection
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.console.pages import transactions
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.log.log import Log
from tests.console.text_browser import TextBrowser
from tests.console.users import Person, acl, audit_lines, store, text_of, with_acls
from tests.support.console import Site
from tests.support.errors import raises_code
from tests.support.servers import Server, wait_until
from tests.support.transactions import TransactionalProducer, begun

TIMEOUT_MS = 900_000


async def fill(connection: Connection) -> None:
    """`shop` is open in two topics, and has an offset of `mover`. `billing` waits for it, and `eager` has read on."""
    engine = connection.engine
    orders, salaries = [await engine.topics.create(name, 2) for name in ("orders", "salaries")]
    done = await begun(connection, "done")
    await done.write(orders, 0, b"a")
    await done.end()
    await engine.transactions.finish("done")
    shop = TransactionalProducer(engine)
    await shop.begin(TIMEOUT_MS)
    await shop.write(orders, 0, b"b", b"c", b"d")
    await shop.write(salaries, 1, b"e")
    await shop.commit_offset("mover", Commit("orders", 1, 0))
    for group, commit in (("billing", ("orders", 0, 2)), ("eager", ("orders", 0, 5)), ("payroll", ("salaries", 1, 0))):
        await engine.offsets.commit(group, [Commit(*commit)])


@pytest.fixture
def site(valkey: Server) -> Iterator[Site]:
    Site("", valkey.url).run(fill)  # before the first sample of the lag
    with with_acls(valkey) as site:
        yield site


def state(site: Site) -> Any:
    return site.run(lambda connection: connection.engine.transactions.get("shop"))


def test_links_lead_to_a_transaction_that_hangs_and_the_form_aborts_it(
    site: Site, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    root = Person(site)
    assert "hangs" not in root.get("/transactions").text
    monkeypatch.setattr(transactions, "HANGS_S", 0)
    before = state(site)
    browser = TextBrowser(site, "/transactions", root.headers)
    assert "1 transaction hangs." in browser.text
    assert root.rows("/transactions")[0].replace(" ,", ",").endswith("billing, mover, payroll")
    browser.follow("shop")
    assert "Its producer may be stuck" in browser.text
    assert "orders 0 2 3 salaries 1 0 1" in browser.text
    browser.follow("Abort")
    browser.submit("Abort the transaction")
    assert "The transaction is aborted." in browser.text
    wait_until(lambda: state(site).state == "CompleteAbort")
    with raises_code(ErrorCode.PRODUCER_FENCED):
        site.run(lambda connection: connection.engine.transactions.end("shop", before.producer, commit=True))
    [line] = audit_lines(caplog)
    assert (line["principal"], line["change"], line["transactional_id"]) == ("User:root", "abort transaction", "shop")


@pytest.mark.long
def test_a_transaction_that_hangs_is_found_and_aborted_in_a_browser(
    site: Site, tab: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    assert "hangs" not in Person(site).get("/transactions").text
    monkeypatch.setattr(transactions, "HANGS_S", 0)
    before = state(site)
    tab.set_extra_http_headers(Person(site).headers)
    tab.goto("/transactions")
    tab.get_by_text("1 transaction hangs.").wait_for()
    assert tab.locator("tbody tr:first-child td:last-child").inner_text() == "billing, mover, payroll"
    tab.get_by_role("link", name="shop").click()
    tab.get_by_text("Its producer may be stuck").wait_for()
    assert [row.split() for row in tab.locator("tbody tr").all_inner_texts()] == [
        ["orders", "0", "2", "3"],
        ["salaries", "1", "0", "1"],
    ]
    tab.get_by_role("link", name="Abort").click()
    tab.get_by_role("button", name="Abort the transaction").click()
    tab.get_by_text("The transaction is aborted.").wait_for()
    wait_until(lambda: state(site).state == "CompleteAbort")
    with raises_code(ErrorCode.PRODUCER_FENCED):
        site.run(lambda connection: connection.engine.transactions.end("shop", before.producer, commit=True))
    [line] = audit_lines(caplog)
    assert (line["principal"], line["change"], line["transactional_id"]) == ("User:root", "abort transaction", "shop")


def test_the_list_is_filtered_and_limited(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    def found(query: str) -> list[str]:
        return [" ".join(row.split()[:2]) for row in Person(site).rows(f"/transactions?{query}")]

    assert found("") == ["shop Ongoing", "done CompleteCommit"]
    assert found("open=1") == found("q=SH") == ["shop Ongoing"]
    monkeypatch.setattr(transactions, "ROWS_MAX", 1)
    assert found("page=2") == ["done CompleteCommit"]
    assert "and 1 more partition" in Person(site).get("/transaction?id=shop").text
    monkeypatch.setattr(transactions, "READ_MAX", 1)
    assert "The list omits 1 more transactional id" in Person(site).get("/transactions").text


def test_a_partition_that_cannot_be_read_hides_no_transaction(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    async def producers(_: Log, wanted: list[Any], limit: int) -> list[KafkaError]:
        return [KafkaError(ErrorCode.KAFKA_STORAGE_ERROR, "Redis did not reply.") for _ in wanted]

    monkeypatch.setattr(Log, "load_producers", producers)
    assert Person(site).rows("/transactions")[0].endswith("see its page")
    text = text_of(Person(site).get("/transaction?id=shop"))
    assert "shop Abort" in text
    assert "Its partitions cannot be read: Redis did not reply." in text


def test_a_later_transaction_is_not_aborted(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    async def begin_again(connection: Connection) -> None:
        shop = TransactionalProducer(connection.engine)
        await shop.begin(TIMEOUT_MS)
        await shop.write(connection.engine.topics.all()["orders"])

    root = Person(site)
    [number] = re.findall(r'name="number" value="(\d+)"', root.get("/transaction/abort?id=shop").text)
    site.run(begin_again)
    response = root.post("/transaction/abort?id=shop", number=number)
    assert (response.status_code, "nothing was aborted" in response.text) == (400, True)
    assert (state(site).state, audit_lines(caplog)) == ("Ongoing", [])
    assert "done has no open transaction" in root.get("/transaction/abort?id=done").text


@pytest.mark.slow
def test_a_user_sees_and_aborts_only_what_the_acls_allow(site: Site) -> None:
    ann = Person(site, "ann")
    number = str(state(site).number)
    assert 'href="/transactions"' not in ann.get("/topics").text
    assert ann.get("/transaction?id=shop").status_code == ann.get("/transaction?id=none").status_code == 403
    fields = acl("ann", "describe", id="shop", topic="orders", group="billing") | acl("ann", "describe", id="don")
    store(site, acls=fields | acl("ann", "describe", group="payroll") | acl("ann", "alter", cluster=True))
    assert 'href="/transactions"' in ann.get("/topics").text
    for path, status in {"/transactions": 200, "/transaction?id=shop": 200, "/transaction?id=don": 404}.items():
        response = ann.get(path)
        assert (response.status_code, "billing" in response.text) == (status, status == 200)
        assert not re.search(r"salaries|payroll|mover|\bdone\b|Abort\b", text_of(response)), path
    assert ann.rows("/transaction?id=shop") == ["orders 0 needs the permission Read"]
    assert ann.post("/transaction/abort?id=shop", number=number).status_code == 403
    store(site, acls=acl("ann", "write", id="shop") | acl("ann", "read", topic="orders"))
    assert ann.rows("/transaction?id=shop") == ["orders 0 2 3"]
    assert ann.post("/transaction/abort?id=shop", number=number).status_code == 303
