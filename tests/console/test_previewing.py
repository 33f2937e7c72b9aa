"""The dry run of a command and the preview of its page show one plan, and the operation then carries it out."""

import re
from typing import NamedTuple

import pytest

from redbroker import Admin, Connection, Producer, RedBroker, TopicPartition
from redbroker.security import acls
from tests.console.pages.test_trace import PLACED_MS, build_failure
from tests.console.text_browser import TextBrowser
from tests.support.command import as_json, command, failure
from tests.support.console import Site, allow, as_alice
from tests.support.servers import wait_until
from tests.support.waiting import until

pytestmark = pytest.mark.slow

DEAD_LETTERS = "/dead-letters/orders.dlq"
RETRY_TOPIC = "orders.billing.retry-1"
FAILURES = [("billing", 0), ("shipping", 0), ("billing", 1), ("shipping", 1), ("billing", 2), ("billing", 2)]
"""The group and the order of each dead letter. Billing has failed twice on the last order."""


async def run_groups(connection: Connection) -> None:
    """Let handlers read the orders, because only their groups can get a dead letter alone."""
    app = RedBroker(connection)
    orders = app.topic("orders", value=bytes, partitions=1)
    handled = []

    async def handle(order: bytes) -> None:
        handled.append(order)

    for group in ("billing", "shipping"):
        orders.subscribe(group=group, dlq="orders.dlq")(handle)
    async with app:
        await until(lambda: len(handled) == 10)


async def fill(connection: Connection) -> None:
    """Store five orders, of which both groups have read three, with dead letters and two waiting retries."""
    async with Admin(connection) as admin, Producer(connection) as producer:
        await admin.create_topic("orders", 1)
        await admin.create_topic("orders.dlq", 1)
        for number in range(5):
            await producer.send("orders", b"%d" % number, timestamp_ms=PLACED_MS)
        await run_groups(connection)
        for group, number in FAILURES:
            headers = build_failure(group, "ValueError", f"orders/0/{number}/{PLACED_MS}")
            await producer.send("orders.dlq", b"%d" % number, headers=headers)
        await admin.create_topic(RETRY_TOPIC, 1)
        for _ in range(3):
            await producer.send(RETRY_TOPIC, b"retry")
        await admin.seek("billing", {TopicPartition("orders", 0): 3, TopicPartition(RETRY_TOPIC, 0): 1})
        await admin.seek("shipping", {TopicPartition("orders", 0): 3})


@pytest.fixture
def shop(site: Site, monkeypatch: pytest.MonkeyPatch) -> Site:
    """A console on the filled cluster, which all commands use, too."""
    monkeypatch.setenv("REDBROKER_STORAGE_URL", site.storage)
    site.run(fill)
    return site


def sum_numbers(pattern: str, text: str) -> int:
    """Return the sum of the numbers that a pattern finds in a page or in the output of a command."""
    return sum(int(number) for number in re.findall(pattern, text))


@pytest.mark.parametrize(
    ("earlier_command", "record_count", "merged_count"),
    [
        pytest.param("", 3, 3, id="all open"),
        pytest.param("dlq retry orders.dlq 0:0", 3, 2, id="a sibling was retried"),
        pytest.param("dlq resend orders.dlq 0:0", 2, 2, id="siblings were resent"),
        pytest.param("dlq dismiss orders.dlq 0:1 0:4 0:5", 2, 1, id="some are dismissed"),
    ],
)
@pytest.mark.parametrize("sender", ["command", "page"])
def test_both_count_a_record_once_for_all_dead_letters_that_it_repairs(
    shop: Site, earlier_command: str, record_count: int, merged_count: int, sender: str
) -> None:
    if earlier_command:
        assert command(*earlier_command.split(), "--yes").code == 0
    stored_count = as_json("topic", "delete", "orders", "--dry-run")["records"]
    covered = f"also covers {merged_count} other dead letter"

    dry_run = as_json("dlq", "resend", "orders.dlq", "--all", "--dry-run")
    assert dry_run["targets"] == {"orders": record_count}
    assert covered in dry_run["dry_run"]
    browser = TextBrowser(shop, f"{DEAD_LETTERS}/resend")
    assert sum_numbers(r"(\d+) dead letters? to orders", browser.text) == record_count
    assert covered in browser.text.partition("To all groups")[2]

    if sender == "page":
        browser.submit("Resend")
        assert f"{record_count + merged_count} dead letters resent" in browser.text
    else:
        assert as_json("dlq", "resend", "orders.dlq", "--all", "--yes")["merged"] == merged_count
    assert as_json("topic", "delete", "orders", "--dry-run")["records"] == stored_count + record_count


def test_a_dry_run_counts_no_position_without_a_dead_letter(shop: Site) -> None:
    named = ("dlq", "resend", "orders.dlq", "0:99")
    assert as_json(*named, "--dry-run")["records"] == 0
    assert "has no dead letter 0:99" in failure(1, *named, "--yes")


class Operation(NamedTuple):
    """A command and its page. The patterns find the same number in the dry run and in the preview."""

    words: str
    in_output: str
    path: str
    in_page: str
    number: int


OPERATIONS = [
    Operation(
        "dlq resend orders.dlq --all",
        r"resend (\d+) records",
        f"{DEAD_LETTERS}/resend",
        r"(\d+) dead letters? to orders",
        number=3,
    ),
    Operation(
        "dlq retry orders.dlq --all",
        r"(\d+) to the group",
        f"{DEAD_LETTERS}/resend",
        r"(\d+) dead letters? of orders to the group",
        number=5,
    ),
    Operation(
        "dlq dismiss orders.dlq --all",
        r"dismiss (\d+) dead letters",
        f"{DEAD_LETTERS}/dismiss",
        r"(\d+) ValueError",
        number=6,
    ),
    Operation(
        "group seek billing --to start",
        r"orders +0 +3 +0 +(\d+)",
        "/group/seek?name=billing&to=start",
        r"(\d+) messages will be read again",
        number=3,
    ),
    Operation(
        "group delete billing",
        r"with (\d+) committed offsets",
        "/group/delete?name=billing",
        r"its position in (\d+) partitions",
        number=2,
    ),
    Operation(
        "group forget-topic billing orders",
        r"has not read (\d+) records",
        "/group/forget-topic?name=billing&topic=orders",
        r"has not read (\d+) messages",
        number=4,
    ),
    Operation(
        f"topic trim {RETRY_TOPIC} --before 2",
        r"delete (\d+) records",
        f"/topics/{RETRY_TOPIC}/change?before=2",
        r"Delete (\d+) messages",
        number=2,
    ),
    Operation(
        f"topic delete {RETRY_TOPIC}",
        r"with (\d+) records",
        f"/topics/{RETRY_TOPIC}/change",
        r"with (\d+) messages",
        number=3,
    ),
]


def list_warnings(error_output: str) -> list[str]:
    return re.findall(r"^warning: (.*)", error_output, re.MULTILINE)


def test_each_dry_run_has_the_number_and_the_warnings_of_its_page(shop: Site) -> None:
    warned_commands = []
    for operation in OPERATIONS:
        dry_run = command(*operation.words.split(), "--dry-run")
        page = shop.text(operation.path)
        assert sum_numbers(operation.in_output, dry_run.out) == operation.number, (operation.words, dry_run)
        assert sum_numbers(operation.in_page, page) == operation.number, (operation.path, page)
        for warning in list_warnings(dry_run.err):
            assert warning in page, operation.words
            warned_commands.append(" ".join(operation.words.split()[:2]))
    assert set(warned_commands) == {"group delete", "group forget-topic", "topic trim", "topic delete"}

    dry_run = command("topic", "config", RETRY_TOPIC, "--set", "retention.ms=1", "--dry-run")
    [warning] = list_warnings(dry_run.err)
    response = shop.post(f"/topics/{RETRY_TOPIC}/configs", config="retention.ms", value="1")
    assert warning in response.text


def test_the_page_counts_nothing_for_a_topic_that_its_user_may_not_write_to(guarded: Site) -> None:
    guarded.run(fill)
    guarded.run(lambda connection: allow(connection, "orders.dlq", acls.ResourceType.TOPIC, acls.Operation.READ))
    path = f"{DEAD_LETTERS}/resend"
    wait_until(lambda: as_alice(guarded, "GET", path).status_code == 200)
    page = as_alice(guarded, "GET", path).text
    assert "This leaves 6 dead letters for orders" in page
    assert "No dead letter is left to resend" in page
    assert "6 dead letters not sent" in as_alice(guarded, "POST", path, {"next": "0", "ends": "6"}).text
