"""Follows docs/guides/django.md with gunicorn, PostgreSQL and Redis. SQL decides whether each order has one invoice."""

import contextlib
import os
import re
import shutil
import socketserver
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import psycopg
import pytest

from tests.support.postgres import INITDB, Postgres, connect
from tests.support.programs import ROOT
from tests.support.servers import Server, free_port, wait_until
from tests.support.tools import missing

pytestmark = pytest.mark.slow


PROJECT = ROOT / "examples" / "django_shop"
PAGE = (ROOT / "docs" / "guides" / "django.md").read_text()
WAIT_S = 120
RETRIES_S = 2 + 4
DIRECT_SEND = """
import time
from orders.jobs import bill
from redbroker import KafkaError

bill.blocking.send(1)
print("sent", flush=True)
input()
began = time.monotonic()
try:
    bill.blocking.send(1)
except KafkaError:
    print(time.monotonic() - began)
"""
TASK = """
from django.tasks import task
from orders.models import Invoice, Order

@task
def bill_task(order_id):
    Invoice.objects.create(order_id=order_id, cents=1190)

def buy():
    bill_task.enqueue(Order.objects.create(cents=1000).pk)
"""


def find_command(beginning: str) -> str:
    """Return the first command of the page that begins so, from a block or from the text."""
    return re.findall(rf"(?:^|^\$ |`)({re.escape(beginning)}[^`\n]*)", PAGE, re.M)[0]


class MailServer(socketserver.ThreadingTCPServer):
    """Notes the recipients of emails. It can drop connections, or hold a job in the middle of its transaction."""

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), MailSession)
        self.recipients: list[str] = []
        self.is_away = False
        self.is_holding = False
        self.dropped_count = 0


class MailSession(socketserver.StreamRequestHandler):
    server: MailServer

    def handle(self) -> None:
        if self.server.is_away:
            self.server.dropped_count += 1
            return
        with contextlib.suppress(ConnectionError):
            self.wfile.write(b"220 ready\r\n")
            for command in self.rfile:
                if command.lower() == b"data\r\n":
                    self.receive_mail()
                self.wfile.write(b"250 ok\r\n")

    def receive_mail(self) -> None:
        self.wfile.write(b"354 go on\r\n")
        for line in self.rfile:
            if line.startswith(b"To: "):
                self.server.recipients.append(line.split()[1].decode())
            if line == b".\r\n":
                break
        wait_until(lambda: not self.server.is_holding, WAIT_S)


class Shop:
    """A copy of the project, with servers of its own. It runs the page's commands on free ports."""

    def __init__(self, folder: Path, stack: contextlib.ExitStack) -> None:
        self.folder = shutil.copytree(PROJECT, folder / "shop")
        self.stack = stack
        self.log = folder / "log"
        self.postgres = stack.enter_context(Postgres("-F"))
        self.redis = stack.enter_context(Server("--appendonly", "yes", "--appendfsync", "always", "--maxmemory", "1gb"))
        self.mail = stack.enter_context(MailServer())
        threading.Thread(target=self.mail.serve_forever).start()
        stack.callback(self.mail.shutdown)
        self.ports = {6379: self.redis.port, 8000: free_port(), 8080: free_port()}
        self.add_setting('EMAIL_BACKEND = "django.core.mail.backends.smtp.EmailBackend"')
        self.add_setting(f"EMAIL_HOST, EMAIL_PORT = {self.mail.server_address}")
        self.add_setting(f"EMAIL_TIMEOUT = {WAIT_S}")  # a job must not give up while `hold_job` holds it
        with connect(self.postgres.port) as db:
            db.execute("CREATE DATABASE shop")

    def add_setting(self, line: str) -> None:
        with (self.folder / "config" / "settings.py").open("a") as file:
            print(line, file=file)

    def start(self, command: str, **pipes: Any) -> subprocess.Popen[str]:
        script = "\n".join([*re.findall(r"^export .*", PAGE, re.M), f"exec {command}"])
        for shown_port, port in self.ports.items():
            script = script.replace(f":{shown_port}", f":{port}")
        variables = os.environ | {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PGPORT": str(self.postgres.port),
            "XDG_RUNTIME_DIR": str(self.redis.directory),  # a short path for gunicorn's control socket
            "no_proxy": "127.0.0.1",
        }
        with self.log.open("a") as log:
            streams = {"stdout": log, "stderr": log} | pipes
            process = subprocess.Popen(["sh", "-c", script], cwd=self.folder, env=variables, text=True, **streams)
        self.stack.enter_context(process)
        self.stack.callback(process.terminate)
        return process

    def run(self, command: str) -> str:
        process = self.start(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        output, _ = process.communicate(timeout=WAIT_S)
        print(command, output, sep="\n")
        assert process.returncode == 0, output
        return output

    def follow(self, beginning: str) -> str:
        """Run a command of the page, and check that it prints what the page shows."""
        command = find_command(beginning)
        output = self.run(command)
        for shown in re.findall(rf"^\$ {re.escape(command)}\n(.*?)^(?:\$ |```)", PAGE, re.M | re.S):
            for part in re.split("[…\n]", shown):
                assert " ".join(part.split()) in " ".join(output.split())
        return output

    def get_status(self, port: int, path: str) -> int | None:
        try:
            return httpx.get(f"http://127.0.0.1:{self.ports[port]}{path}", trust_env=False, timeout=25).status_code
        except httpx.TransportError:
            return None

    def start_jobs(self) -> subprocess.Popen[str]:
        return self.start(find_command("redbroker run config"))

    def start_web(self) -> None:
        self.start(find_command("gunicorn config"))
        wait_until(lambda: self.get_status(8000, "/orders") == 400, WAIT_S)

    def buy(self, name: str) -> int:
        form = {"email": f"{name}@example.com", "country": "DE", "cents": 1000}
        url = f"http://127.0.0.1:{self.ports[8000]}/orders"
        return httpx.post(url, data=form, trust_env=False, timeout=25).status_code

    def hold_job(self, name: str) -> None:
        """Place an order, and return when its job has sent the email, but has not committed."""
        self.mail.is_holding = True
        assert self.buy(name) == 201
        wait_until(lambda: f"{name}@example.com" in self.mail.recipients, WAIT_S)

    def read_invoices(self) -> list[int | None]:
        """Return the amount of each invoice, and None for each order without one."""
        query = "SELECT i.cents FROM orders_order o LEFT JOIN orders_invoice i ON i.order_id = o.id ORDER BY o.id"
        with psycopg.connect(host="127.0.0.1", port=self.postgres.port, user="postgres", dbname="shop") as db:
            return [cents for (cents,) in db.execute(query)]

    def wait_for_invoices(self) -> list[int | None]:
        wait_until(lambda: None not in self.read_invoices(), WAIT_S)
        return self.read_invoices()


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    if INITDB is None:
        missing("postgresql")
    with contextlib.ExitStack() as stack:
        shop = Shop(tmp_path, stack)
        shop.follow("python manage.py makemigrations")
        shop.follow("python manage.py migrate")
        yield shop
    print(shop.log.read_text())


def test_the_page_shows_the_files_of_the_project() -> None:
    blocks = dict(re.findall(r"^```python\n# (\S+)\n(.*?)^```", PAGE, re.M | re.S))
    assert len(blocks) == 7
    assert (PROJECT / "config" / "settings.py").read_text().endswith(blocks.pop("config/settings.py"))
    for name, code in blocks.items():
        assert (PROJECT / name).read_text().endswith(f'"""\n\n{code}'), name


@pytest.mark.timeout(300)
def test_its_own_tests_pass_without_redis(shop: Shop) -> None:
    shop.redis.kill()
    assert "Ran 2 tests" in shop.follow("python manage.py test")


@pytest.mark.needs("curl")
@pytest.mark.timeout(400)
def test_a_dead_letter_is_repaired_as_on_the_page(shop: Shop) -> None:
    jobs = shop.start_jobs()
    shop.start_web()
    wait_until(lambda: shop.get_status(8080, "/readyz") == 200, WAIT_S)
    assert [shop.get_status(8080, path) for path in ("/livez", "/healthz", "/metrics")] == [200] * 3
    shop.follow("curl -d 'email=ann")
    assert shop.wait_for_invoices() == [1190]
    assert not re.search("WARNING|ERROR|Traceback", shop.log.read_text())
    assert shop.log.read_text().count("Starts as process") == 1

    shop.follow("curl -d 'email=bob")
    metrics_url = f"http://127.0.0.1:{shop.ports[8080]}/metrics"
    alerting_metric = re.compile(r"^redbroker_client_records_dead_total\S* 1", re.M)  # that of AppBuriesRecords
    wait_until(lambda: alerting_metric.search(httpx.get(metrics_url, trust_env=False, timeout=25).text), WAIT_S)
    jobs.terminate()
    assert jobs.wait(WAIT_S) == 0
    shop.follow("redbroker dlq list")
    shop.follow("redbroker dlq show")
    assert shop.read_invoices() == [1190, None]

    source = shop.folder / "orders" / "jobs.py"
    source.write_text(source.read_text().replace('"FR": 20', '"FR": 20, "IT": 22'))
    shop.start_jobs()
    shop.follow("redbroker queue redrive")
    assert shop.wait_for_invoices() == [1190, 6100]

    shop.run("redbroker queue run billing report")
    wait_until(lambda: len(shop.mail.recipients) >= 3, WAIT_S)
    assert shop.mail.recipients == ["ann@example.com", "bob@example.com", "office@example.com"]
    assert "no risk found" in shop.follow("redbroker doctor")


@pytest.mark.timeout(600)
@pytest.mark.parametrize("outage_s", [RETRIES_S + 2, pytest.param(40, marks=pytest.mark.long)])
def test_each_order_gets_one_invoice_after_a_kill_and_outages(shop: Shop, outage_s: int) -> None:
    """The short outages outlast all attempts of a job, and the long ones also gunicorn's timeout."""
    jobs = shop.start_jobs()
    shop.start_web()
    shop.hold_job("killed")
    jobs.kill()
    jobs.wait()
    shop.mail.is_holding = False
    assert shop.buy("waiting") == 201
    assert shop.read_invoices() == [None, None]
    assert "billing" in shop.follow("redbroker outbox list")
    assert "order_id" in shop.follow("redbroker queue jobs")
    shop.start_jobs()
    assert shop.wait_for_invoices() == [1190] * 2
    assert shop.mail.recipients.count("killed@example.com") == 2

    shop.hold_job("redis")
    shop.redis.kill()
    shop.mail.is_holding = False
    for _ in range(outage_s):
        assert shop.buy("meanwhile") == 201
        assert shop.get_status(8080, "/livez") == 200
        time.sleep(1)
    shop.redis.restart()
    assert shop.wait_for_invoices() == [1190] * (outage_s + 3)

    shop.hold_job("postgres")
    shop.postgres.stop()
    shop.mail.is_holding = False
    assert shop.buy("refused") == 500
    time.sleep(outage_s)
    assert shop.get_status(8080, "/livez") == 200
    shop.postgres.start()
    assert shop.wait_for_invoices() == [1190] * (outage_s + 4)

    shop.mail.is_away = True
    assert shop.buy("mail") == 201
    wait_until(lambda: shop.mail.dropped_count > 3, WAIT_S)
    wait_until(lambda: "An outage holds up" in shop.follow("redbroker queue describe"), WAIT_S)
    shop.mail.is_away = False
    assert shop.wait_for_invoices() == [1190] * (outage_s + 5)
    assert "WORKER TIMEOUT" not in shop.log.read_text()


@pytest.mark.timeout(300)
def test_a_direct_send_gives_up_in_time_and_duplicates_write_one_invoice(shop: Shop) -> None:
    order = 'Order.objects.create(email="ann@example.com", country="DE", cents=1000)'
    duplicates = "from orders.jobs import bill; bill.blocking.send(1); bill.blocking.send(1)"
    command = f"python manage.py shell -v0 -c '{order}; {duplicates}{DIRECT_SEND}'"
    sender = shop.start(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert sender.stdout.readline() == "sent\n"
    shop.redis.stop()
    try:
        duration_s, _ = sender.communicate("\n", timeout=WAIT_S)
    finally:
        shop.redis.cont()
    assert 2 < float(duration_s) < 15  # 10 s, and time for a busy machine

    shop.start_jobs()
    shop.wait_for_invoices()
    wait_until(lambda: "order_id" not in shop.follow("redbroker queue jobs"), WAIT_S)
    assert shop.read_invoices() == [1190]
    assert shop.mail.recipients.count("ann@example.com") == 1


@pytest.mark.timeout(300)
def test_a_task_of_django_is_enqueued_without_redis(shop: Shop) -> None:
    for name in ("config/broker.py", "orders/jobs.py"):
        (shop.folder / name).unlink()
    (shop.folder / "orders" / "views.py").write_text("urlpatterns = []")
    (shop.folder / "orders" / "tasks.py").write_text(TASK)
    shop.add_setting(find_command("TASKS = "))
    shop.redis.kill()
    shop.run("python manage.py shell -c 'from orders.tasks import buy; buy()'")
    shop.redis.restart()
    shop.start(find_command("redbroker run redbroker.django_tasks"))
    assert shop.wait_for_invoices() == [1190]
