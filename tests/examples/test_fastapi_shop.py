"""A user follows docs/guides/production.md, with real processes and servers. SQL says whether the shop is right."""

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Literal

import httpx
import pytest
import sqlalchemy as sa
from pydantic import BaseModel

from redbroker import RedBroker, Retry
from tests.support.postgres import INITDB, Postgres
from tests.support.programs import ROOT
from tests.support.servers import Server, free_port, wait_until
from tests.support.tools import missing

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("as_a_reader")]

PROJECT = ROOT / "examples" / "fastapi_shop"
PAGE = (ROOT / "docs" / "guides" / "production.md").read_text()
FIRST_SECTIONS = PAGE.partition("## 8. Change an event")[0]
CHANGE_SECTION = (ROOT / "docs/reference/details/check.md").read_text().partition("## If a sender was deployed")[2]
RUN_HANDLERS = "redbroker run shop:app --http 127.0.0.1:8080"
WAIT_S = 90
UNBILLED_ORDERS = "SELECT id FROM orders EXCEPT SELECT order_id FROM invoices"
OVERTAKEN_ORDERS = """
    SELECT order_id FROM (
        SELECT order_id, lag(order_id) OVER (PARTITION BY customer ORDER BY invoices.id) AS previous_id
        FROM invoices JOIN orders ON orders.id = order_id
    ) AS billed WHERE order_id < previous_id"""
BLOCKED_HANDLERS = "SELECT pid FROM pg_locks WHERE relation = 'invoices'::regclass AND NOT granted"


def test_the_page_shows_each_file_of_the_example() -> None:
    blocks = re.findall(r"^```python\n(.*?)^```", PAGE, re.M | re.S)
    shown_files = {block.split()[1]: block for block in blocks}
    assert shown_files == {str(path.relative_to(PROJECT)): path.read_text() for path in PROJECT.rglob("*.py")}


class Shop:
    """Runs the commands of the page in a folder, with free ports in place of the page's."""

    def __init__(self, folder: Path, redis: Server, postgres: Postgres, stack: contextlib.ExitStack) -> None:
        self.folder = folder
        self.redis = redis
        self.postgres = postgres
        self.stack = stack
        self.web_port = free_port()
        self.probe_port = free_port()
        self.mail_port = free_port()
        self.mails: set[tuple[str, str, str]] = set()
        self.is_provider_busy = True
        self.refusals: list[int] = []
        self.accepted_ids: list[int] = []
        database_url = postgres.new_database()
        self.engine = sa.create_engine(database_url, poolclass=sa.NullPool)
        variables = {
            "REDBROKER_STORAGE_URL": redis.url,
            "DATABASE_URL": database_url,
            "MAIL_URL": f"http://127.0.0.1:{self.mail_port}/mails",
        }
        assert re.findall(r"^export (\w+)=", PAGE, re.M) == list(variables)
        self.environment = {**os.environ, **variables, "PYTHONPATH": str(ROOT), "no_proxy": "127.0.0.1"}

    def build_command(self, line: str) -> list[str]:
        ports = {"8000": str(self.web_port), "127.0.0.1:8080": f"127.0.0.1:{self.probe_port}"}
        # With -P, the folder is not in `sys.path`, as when the user calls the installed program.
        return [sys.executable, "-P", "-m", *(ports.get(word, word) for word in shlex.split(line))]

    def run(self, line: str) -> str:
        """Run a command, which must succeed, and return its output."""
        command = self.build_command(line)
        done = subprocess.run(
            command, cwd=self.folder, env=self.environment, capture_output=True, text=True, timeout=WAIT_S
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def follow(self, line: str, section: str = PAGE) -> None:
        """Run a command of the page, and check that it prints what the page, or this part of it, shows."""
        assert line in section
        output = self.run(line)
        for shown_line in re.findall(rf"^\$ {re.escape(line)}\n(.*)", section, re.M):
            for part in shown_line.split("…"):
                assert " ".join(part.split()) in " ".join(output.split()), output

    def start(self, line: str, *ports: int, options: str = "") -> subprocess.Popen[bytes]:
        """Start a server of the page, with more options, and wait until it is alive on these ports."""
        assert line in PAGE
        command = self.build_command(f"{line} {options}")
        with (self.folder / "log").open("a") as log:
            process = subprocess.Popen(command, cwd=self.folder, env=self.environment, stdout=log, stderr=log)
        self.stack.enter_context(process)
        self.stack.callback(process.terminate)
        wait_until(lambda: all(is_ok(port, "/livez") for port in ports), WAIT_S)
        return process

    def start_handlers(self) -> subprocess.Popen[bytes]:
        process = self.start(RUN_HANDLERS, self.probe_port, self.probe_port + 1, options="--processes 2")
        wait_until(lambda: self.passes("/readyz"), WAIT_S)
        return process

    def start_mail_provider(self) -> None:
        """Accept mails, unless it is busy. Equal requests with the same idempotency key count as one."""
        shop = self

        class Provider(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                if shop.is_provider_busy:
                    status = 503 if len(shop.refusals) % 2 else 429
                    shop.refusals.append(status)
                else:
                    status = 204
                    shop.mails.add((self.headers["Idempotency-Key"], message["to"], message["text"]))
                self.send_response_only(status)
                self.end_headers()

        server = self.stack.enter_context(ThreadingHTTPServer(("127.0.0.1", self.mail_port), Provider))
        threading.Thread(target=server.serve_forever).start()
        self.stack.callback(server.shutdown)

    def passes(self, path: str) -> bool:
        return is_ok(self.probe_port, path) and is_ok(self.probe_port + 1, path)

    def load_health(self, group: str) -> list[dict[str, Any]]:
        """Return what each process reports about its subscription for a group."""
        subscriptions = []
        for port in (self.probe_port, self.probe_port + 1):
            subscriptions += request("GET", port, "/healthz").json()["subscriptions"]
        return [subscription for subscription in subscriptions if subscription["group"] == group]

    def list_waiting_attempts(self, group: str = "billing") -> list[int]:
        """Return the number of failed attempts of each key that waits in a group."""
        description = json.loads(self.run(f"redbroker group describe {group} --format json"))
        return [key["attempts"] for key in description["waiting_keys"]]

    def has_outage(self, group: str) -> bool:
        return any(subscription.get("outage") for subscription in self.load_health(group))

    def order(self, cart: dict[str, Any]) -> httpx.Response:
        response = request("POST", self.web_port, "/orders", cart)
        if response.is_success:
            self.accepted_ids.append(response.json()["id"])
        return response

    def order_many(self, country: str = "FR") -> None:
        for number in range(10):
            self.order({"customer": f"customer-{number}", "cents": 100 * number, "country": country}).raise_for_status()

    def query(self, sql: str) -> list[tuple[Any, ...]]:
        with self.engine.connect() as db:
            return [tuple(row) for row in db.execute(sa.text(sql))]

    @contextlib.contextmanager
    def while_billing(self) -> Iterator[None]:
        """Place orders, and hold their handlers in the middle of their transactions during the block."""
        with self.engine.connect() as db:
            db.execute(sa.text("LOCK TABLE invoices"))
            self.order_many()
            wait_until(lambda: self.query(BLOCKED_HANDLERS), WAIT_S)
            yield
            db.invalidate()  # a rollback would fail if the block has stopped the server

    def check_each_order_is_billed_and_mailed_once(self) -> None:
        wait_until(lambda: not self.query(UNBILLED_ORDERS) and len(self.mails) >= len(self.accepted_ids), WAIT_S)
        totals = self.query("""
            SELECT id, customer, cents * CASE country WHEN 'DE' THEN 119 WHEN 'FR' THEN 120 ELSE 122 END / 100
            FROM orders ORDER BY id""")
        assert [order_id for order_id, _, _ in totals] == self.accepted_ids
        invoices = self.query("SELECT order_id, cents FROM invoices ORDER BY order_id")
        assert invoices == [(order_id, cents) for order_id, _, cents in totals]
        assert not self.query(OVERTAKEN_ORDERS)
        assert self.mails == {
            (f"invoice-{order_id}", customer, f"Please pay {cents} cents.") for order_id, customer, cents in totals
        }


def request(method: str, port: int, path: str, body: Any = None) -> httpx.Response:
    url = f"http://127.0.0.1:{port}{path}"
    # There is no TLS here, and to load the certificates for each request takes long.
    return httpx.request(method, url, json=body, timeout=WAIT_S, verify=False, trust_env=False)


def is_ok(port: int, path: str) -> bool:
    try:
        return request("GET", port, path).is_success
    except httpx.TransportError:
        return False


def kill_handlers(shop: Shop, command: subprocess.Popen[bytes]) -> None:
    """Kill both processes of `redbroker run`, and the command, which would start them again."""
    process_ids = re.findall(r"Starts as process (\d+)", (shop.folder / "log").read_text())
    command.send_signal(signal.SIGSTOP)
    for process_id in process_ids[-2:]:
        os.kill(int(process_id), signal.SIGKILL)
    command.kill()
    command.wait()


def stop(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    assert process.wait(WAIT_S) == 0


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    """An empty folder, an empty database, and a Redis with the settings to which the checklist leads."""
    if INITDB is None:
        missing("postgresql")
    redis_page = (ROOT / "docs/guides/redis.md").read_text()
    settings = dict(re.findall(r"^(append\w+|maxmemory\S*) (\w+)$", redis_page, re.M))
    options = []
    for name, value in settings.items():
        options += [f"--{name}", value]
    log = tmp_path / "log"
    log.touch()
    with Server(*options) as redis, Postgres("-F") as postgres, contextlib.ExitStack() as stack:
        yield Shop(tmp_path, redis, postgres, stack)
    print(log.read_text())


def set_up_project(shop: Shop) -> None:
    shop.follow("alembic init migrations")
    shutil.copytree(PROJECT, shop.folder, dirs_exist_ok=True)
    shop.follow('alembic revision --autogenerate -m "Create the tables"')
    shop.follow("alembic upgrade head")
    shop.follow("redbroker doctor")


def place_orders_and_find_dead_letter(shop: Shop) -> None:
    """Orders from Italy fail for longer than the default attempts take. The mail provider is away, and then busy."""
    for cart, shown_response in re.findall(r"^\$ curl -s 127.0.0.1:8000/orders --json '(.*)'\n(.*)", PAGE, re.M):
        assert shop.order(json.loads(cart)).text == shown_response
    shop.follow("pytest -q")
    wait_until(lambda: shop.list_waiting_attempts("mails"), WAIT_S)
    shop.start_mail_provider()
    shop.order_many("DE")
    shop.order_many("IT")
    shop.order_many("FR")
    wait_until(lambda: sum(attempts >= 5 for attempts in shop.list_waiting_attempts()) == 11, WAIT_S)
    assert len(shop.query(UNBILLED_ORDERS)) == 21
    assert all(shop.passes(path) for path in ("/livez", "/readyz", "/metrics"))
    assert set(shop.refusals) == {429, 503}
    assert not shop.mails
    shop.is_provider_busy = False
    wait_until(lambda: len(shop.mails) == 11, WAIT_S)
    shop.follow("redbroker group describe billing", section=FIRST_SECTIONS)
    shop.follow("redbroker group give-up billing orders:2:1 --yes")
    assert re.search(r"2:0 .* billing .* KeyError: 'IT'", shop.run("redbroker dlq list billing.dlq"))
    assert re.search(r"raised at +shop\.py:\d+ in bill", shop.run("redbroker dlq show billing.dlq 2:0"))


def crash_redis(shop: Shop) -> None:
    with shop.while_billing():
        shop.redis.kill()
    shop.order_many()
    assert shop.passes("/livez")
    shop.redis.start()


def crash_database(shop: Shop) -> None:
    with shop.while_billing():
        shop.postgres.stop(crash=True)
    assert shop.order({"customer": "cid", "cents": 100, "country": "DE"}).status_code == 500
    wait_until(lambda: shop.has_outage("billing"), WAIT_S)
    assert shop.passes("/readyz")
    shop.postgres.start()


@pytest.mark.timeout(600)
def test_each_order_is_billed_once_despite_a_dead_letter_outages_and_a_kill(shop: Shop) -> None:
    set_up_project(shop)
    handlers = shop.start_handlers()
    shop.start("uvicorn web:api --port 8000", shop.web_port)
    assert "WARNING" not in (shop.folder / "log").read_text()

    place_orders_and_find_dead_letter(shop)
    source = shop.folder / "shop.py"
    source.write_text(source.read_text().replace('"FR": 20', '"FR": 20, "IT": 22'))
    stop(handlers)
    handlers = shop.start_handlers()
    shop.follow("redbroker dlq retry billing.dlq --all --yes")
    shop.check_each_order_is_billed_and_mailed_once()

    crash_redis(shop)
    shop.check_each_order_is_billed_and_mailed_once()
    crash_database(shop)
    shop.check_each_order_is_billed_and_mailed_once()

    with shop.while_billing():
        kill_handlers(shop, handlers)
    shop.order_many()
    handlers = shop.start_handlers()
    shop.check_each_order_is_billed_and_mailed_once()

    # A crash repeats an event only by chance. This repeats them all.
    stop(handlers)
    shop.run("redbroker group seek billing --to start --yes")
    shop.start_handlers()
    order_count = len(shop.accepted_ids)
    wait_until(lambda: sum(health["inbox_skipped"] for health in shop.load_health("billing")) >= order_count, WAIT_S)
    shop.check_each_order_is_billed_and_mailed_once()


def accept_both_names(source: str) -> str:
    """Return the code of shop.py after the first step of the page's rename, in both events."""
    [field] = re.findall(r"`(cents: int = .*?)`", CHANGE_SECTION)
    source = source.replace("import BaseModel", "import AliasChoices, BaseModel, Field")
    return source.replace("cents: int", field)


@pytest.mark.timeout(600)
def test_each_order_is_billed_once_although_senders_were_deployed_first(shop: Shop) -> None:
    set_up_project(shop)
    shop.is_provider_busy = False
    shop.start_mail_provider()
    source = shop.folder / "shop.py"
    old_code = source.read_text()
    accepting_code = accept_both_names(old_code)
    new_code = accepting_code.replace("cents: int", "amount: int").replace("event.cents", "event.amount")

    def deploy(code: str) -> subprocess.Popen[bytes]:
        source.write_text(code)
        return shop.start_handlers()

    handlers = deploy(old_code)
    source.write_text(new_code)
    web = shop.start("uvicorn web:api --port 8000", shop.web_port)
    shop.order_many()
    wait_until(lambda: len(shop.list_waiting_attempts()) == 10, WAIT_S)
    shop.follow("redbroker group describe billing", section=CHANGE_SECTION)

    # A new `bill` sends invoices, which an old `mail` then reads.
    stop(handlers)
    handlers = deploy(new_code.partition("@invoices.subscribe")[0])
    wait_until(lambda: not shop.query(UNBILLED_ORDERS) and not shop.query("SELECT 1 FROM redbroker_outbox"), WAIT_S)
    stop(handlers)
    handlers = deploy(old_code)
    wait_until(lambda: len(shop.list_waiting_attempts("mails")) == 10, WAIT_S)
    assert not shop.mails

    # These orders have the old form, which the new readers must accept, too.
    stop(handlers)
    web.terminate()
    web.wait(WAIT_S)
    shop.start("uvicorn web:api --port 8000", shop.web_port)
    shop.order_many("DE")
    handlers = deploy(accepting_code)
    shop.check_each_order_is_billed_and_mailed_once()
    assert shop.run("redbroker consume invoices").count('"cents"') == 10  # the first step still sends the old form

    stop(handlers)
    shop.order_many()
    deploy(new_code)
    shop.check_each_order_is_billed_and_mailed_once()


class Placed(BaseModel):
    type: Literal["placed"] = "placed"
    cents: int
    currency: Literal["EUR", "USD"] = "EUR"


class Cancelled(BaseModel):
    type: Literal["cancelled"]


@pytest.mark.parametrize(
    ("event", "is_decoded"),
    [
        pytest.param({"type": "placed", "cents": 1, "coupon": "SPRING"}, True, id="added field"),
        pytest.param({"type": "placed"}, False, id="missing field"),
        pytest.param({"type": "placed", "amount": 1}, False, id="renamed field"),
        pytest.param({"type": "placed", "cents": 1, "unit": "USD"}, True, id="renamed field with a default"),
        pytest.param({"type": "placed", "cents": 1, "currency": "CHF"}, False, id="added value"),
        pytest.param({"type": "returned"}, False, id="added class"),
    ],
)
def test_an_old_reader_treats_a_changed_event_as_the_page_says(event: dict[str, Any], is_decoded: bool) -> None:
    app = RedBroker()
    orders = app.topic("orders", key=str, value=Placed | Cancelled)
    billed: list[Any] = []
    mailed: list[Any] = []
    orders.subscribe(group="billing")(lambda order: billed.append(order))
    orders.subscribe(group="mails", retry=Retry(), dlq="mails.dlq")(lambda order: mailed.append(order))
    sender = RedBroker()
    changed_orders = sender.topic("orders", key=str, value=dict)
    later_order = Placed(cents=2)

    with app.test(sender) as t:
        t.send(changed_orders, event, key="ann")
        t.send(orders, later_order, key="ann")
        assert len(t.records("mails.dlq")) == (0 if is_decoded else 1)
        t.advance("1m")
        assert not t.records("billing.dlq")
        t.failures.clear()  # some cases fail on purpose

    if is_decoded:
        assert billed == mailed == [Placed(cents=1), later_order]
    else:
        assert billed == []
        assert mailed == [later_order]
