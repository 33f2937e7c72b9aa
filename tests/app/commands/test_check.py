"""`redbroker check`, against services that run in processes of their own."""

import contextlib
import os
import re
import subprocess
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from redbroker.admin.reports import catalog
from redbroker.cli.shared import run_over_redis
from redbroker.settings.config import Settings
from tests.support.apache_kafka import ApacheKafka, jars
from tests.support.certificates import Authority
from tests.support.command import Result, command
from tests.support.programs import ROOT, build_warm_command
from tests.support.servers import Server, wait_until
from tests.support.teams import running_teams
from tests.support.tokens import Issuer
from tests.support.tools import fetched

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

WAIT_S = 60
SERVICE = """
import asyncio, sys
from typing import Literal
from pydantic import AliasChoices, BaseModel, Field
from redbroker import RedBroker, Retry

app = RedBroker(service_name={name!r})
{code}

async def main():
    async with app:
        await eval(sys.argv[1])
        print("sent", flush=True)
        await asyncio.to_thread(sys.stdin.read)

if __name__ == "__main__":
    asyncio.run(main())
"""
CENTS = "cents: int"
AMOUNT = "amount: int"
BOTH_NAMES = 'Field(validation_alias=AliasChoices("cents", "amount"))'
SEND_CENTS = "orders.send(Placed(cents=1), key='ann')"
SEND_AMOUNT = "orders.send(Placed(amount=1), key='ann')"


def write_sender(*fields: str) -> str:
    body = textwrap.indent("\n".join(fields), "    ")
    return f"class Placed(BaseModel):\n{body}\norders = app.topic('orders', key=str, value=Placed)\n"


def write_reader(*fields: str, group: str = "billing", options: str = "", body: str = "pass") -> str:
    handler = f"@orders.subscribe(group={group!r}, {options})\nasync def bill(order):\n    {body}\n"
    return write_sender(*fields) + handler


def write_worker(*functions: str) -> str:
    definitions = [f"@images.function\nasync def {function}:\n    pass\n" for function in functions]
    return "images = app.queue('images')\n" + "".join(definitions)


def write_deadlines(field: str, paid_field: str = "hold: int") -> str:
    """Return an app that reads two types of events, which can have the same fields."""
    return textwrap.dedent(f"""
        class Paid(BaseModel):
            type: Literal["paid"] = "paid"
            {paid_field}
        class Due(BaseModel):
            type: Literal["due"] = "due"
            {field}
        orders = app.topic("orders", key=str, value=Paid | Due)
        orders.subscribe(group="shop")(lambda event: None)
        async def send(*events):
            for event in events:
                await orders.send(event, key="ann", delay="1h")
    """)


class Services:
    """Deploys and checks services, each from the code below its `app`."""

    def __init__(self, folder: Path, storage: Server) -> None:
        self.folder = folder
        self.storage = storage
        self.environment = {**os.environ, "REDBROKER_STORAGE_URL": storage.url}
        self.processes: dict[str, subprocess.Popen[str]] = {}

    def deploy(self, name: str, code: str, send: str = "asyncio.sleep(0)") -> None:
        """Replace the process of a service, and wait until the cluster knows its types."""
        self.stop(name)
        self.start(name, code, send)
        wait_until(lambda: self.is_running(name), WAIT_S)

    def start(self, name: str, code: str, send: str = "asyncio.sleep(0)") -> None:
        (self.folder / f"{name}.py").write_text(SERVICE.format(name=name, code=code))
        words = build_warm_command(self.folder, name, send)
        process = subprocess.Popen(
            words, env=self.environment, text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        self.processes[name] = process
        assert process.stdout is not None
        assert process.stdout.readline() == "sent\n"

    def stop(self, name: str) -> None:
        if name in self.processes:
            self.processes.pop(name).communicate(timeout=WAIT_S)
            wait_until(lambda: not self.is_running(name), WAIT_S)

    def close(self) -> None:
        for process in self.processes.values():
            process.communicate(timeout=WAIT_S)

    def is_running(self, name: str) -> bool:
        settings = Settings.load(storage_url=self.storage.url)
        report = run_over_redis(
            settings, lambda cluster: cluster.load_report(catalog.DECLARATIONS, topics="orders,images")
        )
        return any(row["service"] == name and row["is_running"] and row["shape"] for row in report["declarations"])

    def check(self, name: str, code: str, *options: str, **variables: str) -> Result:
        (self.folder / "candidate.py").write_text(SERVICE.format(name=name, code=code))
        words = build_warm_command(self.folder, "redbroker", "check", "candidate:app", *options)
        environment = {**self.environment, **variables}
        done = subprocess.run(words, env=environment, text=True, capture_output=True, timeout=WAIT_S, check=False)
        return Result(done.returncode, done.stdout, done.stderr)

    def require_safe(self, name: str, code: str) -> str:
        result = self.check(name, code, "--strict")
        assert (result.code, result.err) == (0, ""), result.out
        return result.out

    def require_break(self, name: str, code: str) -> str:
        result = self.check(name, code)
        assert (result.code, result.err) == (3, ""), result.out
        return result.out

    def run(self, line: str, *more: str) -> Result:
        result = command(*line.split(), *more, "--storage", self.storage.url)
        assert result.code == 0, result
        return result

    def produce(self, topic: str, *lines: str) -> None:
        (self.folder / "lines").write_text("".join(f"{line}\n" for line in lines))
        self.run(f"produce {topic} -p 0 -k = --file", str(self.folder / "lines"))

    def wait_until_handled(self, name: str, code: str) -> None:
        wait_until(lambda: "nothing waits" in self.check(name, code).out, WAIT_S)


@pytest.fixture
def services(tmp_path: Path, valkey: Server) -> Iterator[Services]:
    with contextlib.closing(Services(tmp_path, valkey)) as services:
        yield services


def test_a_sender_is_compared_with_a_stopped_group_until_that_is_deleted(services: Services) -> None:
    currency = "currency: Literal['EUR', 'USD'] = 'EUR'"
    services.deploy("shop", write_sender(CENTS, currency, "note: str = ''"), SEND_CENTS)
    services.deploy("billing", write_reader(CENTS, currency))
    services.wait_until_handled("billing", write_reader(CENTS, currency))
    services.stop("billing")

    new_value = write_sender(CENTS, currency.replace("'USD'", "'USD', 'CHF'"))
    output = services.require_break("shop", new_value)
    assert re.search(r'Placed\.currency .* Deploy billing first\.\n.*Example: .*"CHF"', output, re.S)
    assert "no longer reads cents." in services.require_break("shop", write_sender(currency, "note: str = ''"))
    renamed = write_sender(AMOUNT, currency, "note: str = ''")
    page = (ROOT / "docs/guides/production.md").read_text()
    shown_lines = page.partition("$ redbroker check shop:app\n")[2].partition("```")[0].splitlines()
    assert shown_lines
    output = services.require_break("shop", renamed)
    for line in shown_lines:
        assert line in output
    assert "1. Deploy billing so that it accepts both forms. For a rename in a model or a dataclass, use" in output
    assert 'pydantic\'s Field(validation_alias=AliasChoices("cents", "amount"))' in output
    assert "    2. Deploy this app." in output
    assert 'Example: {"amount": ' in output
    renamed_default = write_sender(CENTS, currency.replace("currency", "unit"))
    assert "Placed.currency" in services.require_break("shop", renamed_default)

    services.require_safe("shop", write_sender(CENTS, currency, "coupon: str"))
    services.require_safe("shop", write_sender(CENTS, "currency: Literal['EUR']"))
    services.require_safe("mails", write_reader(currency, group="mails"))  # it does not send, so cents is not lost
    services.run("group delete billing --yes")
    services.require_safe("shop", renamed)


def test_a_reader_is_compared_with_its_senders(services: Services) -> None:
    services.deploy("shop", write_sender(CENTS), SEND_CENTS)
    services.deploy("billing", write_reader("cents: int = 0"))
    services.wait_until_handled("billing", write_reader(CENTS))

    services.require_safe("billing", write_reader(CENTS, "coupon: str = ''"))
    assert "Placed.coupon is missing. Deploy shop first." in services.require_break(
        "billing", write_reader(CENTS, "coupon: str")
    )
    output = services.require_break("billing", write_reader("amount: int = 0"))
    assert "Placed.amount is not sent and takes its default, while cents is no longer read. This takes three" in output


def test_the_newest_records_stand_for_a_sender_that_has_declared_nothing(services: Services) -> None:
    buyer = "buyer: str = ''"
    customer = "customer: str = ''"
    coupon = "coupon: str = ''"
    services.deploy("billing", write_reader(CENTS, buyer, coupon))
    services.require_safe("cron", write_sender(CENTS, customer))  # nothing has ever been sent
    services.produce("orders", 'ann={"cents": 1, "buyer": "Ann"}')
    services.wait_until_handled("billing", write_reader(CENTS, buyer))

    assert "Placed.buyer is missing" in services.require_break("cron", write_sender(CENTS, customer))
    services.require_safe("cron", write_sender(CENTS, buyer))
    assert "Placed.customer" in services.require_break("billing", write_reader(CENTS, customer))
    assert "amount" in services.require_break("billing", write_reader(AMOUNT))
    assert "no other service" not in services.require_safe("billing", write_reader(CENTS, buyer, customer))

    services.run("topic trim orders --before end --yes")
    for name, code in (("cron", write_sender(CENTS, customer)), ("billing", write_reader(CENTS, customer))):
        result = services.check(name, code, "--strict")
        assert (result.code, "0 breaking" in result.out, "are deleted" in result.out) == (3, True, True), result.out


def test_an_outdated_declaration_does_not_hide_what_short_runs_have_sent(services: Services) -> None:
    services.deploy("cron", write_sender(CENTS), SEND_CENTS)
    services.stop("cron")
    services.deploy("billing", write_reader(CENTS, "buyer: str = ''"))
    services.require_safe("cron", write_sender(CENTS, "customer: str"))
    services.produce("orders", 'ann={"cents": 1, "buyer": "Ann"}')
    assert "Placed.buyer is missing" in services.require_break("cron", write_sender(CENTS, "customer: str"))


def test_a_script_that_shares_the_functions_of_a_worker_is_judged_by_its_jobs(services: Services) -> None:
    code = "class Size(BaseModel):\n    width: int = 0\n" + write_worker("resize(size: Size)")
    services.deploy("media", code)
    (services.folder / "cron.py").write_text("from media import Size, resize\nresize.blocking.send(Size(width=1))")
    subprocess.run(build_warm_command(services.folder, "cron"), env=services.environment, timeout=WAIT_S, check=True)
    services.require_safe("cron", code.replace("width: int = 0", "width: int = 0\n    height: int = 0"))
    assert "size.width" in services.require_break("cron", code.replace("width", "pixels"))


def test_the_printed_order_leads_to_a_clean_check(services: Services) -> None:
    services.deploy("shop", write_sender(CENTS), SEND_CENTS)
    services.deploy("billing", write_reader(CENTS))
    document = services.check("shop", write_sender(AMOUNT), "--format", "json").json
    [result] = document["results"]
    assert (document["verdict"], result["order"]) == ("breaks", "Deploy billing first.")
    assert (result["service"], result["findings"][0]["path"]) == ("billing", "Placed.cents")
    assert list(result["findings"][0]["example"]) == ["amount"]

    accepting = write_reader("amount: int = " + re.findall(r"Field\(.*\)", result["steps"][0])[0])
    services.require_safe("billing", accepting)
    services.deploy("billing", accepting)
    services.wait_until_handled("billing", accepting)
    services.stop("billing")
    services.produce("orders", 'ann={"cents": 2}')
    services.require_safe("shop", write_sender(AMOUNT))
    services.deploy("shop", write_sender(AMOUNT), SEND_AMOUNT)

    # The last step must wait for the record with the old name, also if a default would hide that.
    assert "cannot read 1 of 2 waiting records" in services.require_break("billing", write_reader(AMOUNT))
    assert "has it as cents" in services.require_break("billing", write_reader("amount: int = 0"))
    services.deploy("billing", accepting)
    services.wait_until_handled("billing", accepting)
    services.require_safe("billing", write_reader(AMOUNT))


def test_a_type_of_event_counts_only_for_groups_that_handle_it(services: Services) -> None:
    events = textwrap.dedent("""
        class Placed(BaseModel):
            type: Literal["placed"] = "placed"
            cents: int
        class Returned(BaseModel):
            type: Literal["returned"] = "returned"
            reason: str
        orders = app.topic("orders", key=str, value=Placed | Returned)
    """)
    services.deploy("shop", events, SEND_CENTS)
    services.deploy("billing", events + "orders.group('billing').on(Placed)(lambda event: None)")
    services.require_safe("shop", events.replace("reason", "cause").replace("eturned", "efunded"))
    assert "Placed.cents is missing" in services.require_break("shop", events.replace("cents", "amount"))
    assert "Placed.type" in services.require_break("shop", events.replace('"placed"', '"ordered"'))


def test_the_own_version_counts_only_while_it_runs(services: Services) -> None:
    services.deploy("shop", write_reader(CENTS), SEND_CENTS)
    wait_until(lambda: "running version of this app sends" in services.check("shop", write_reader(CENTS)).out, WAIT_S)
    assert "change it in steps" in services.require_break("shop", write_reader(AMOUNT))
    services.deploy("shop", write_reader(f"cents: int = {BOTH_NAMES}"), SEND_CENTS)
    services.require_safe("shop", write_reader(f"amount: int = {BOTH_NAMES}"))
    services.wait_until_handled("shop", write_reader(CENTS))
    services.stop("shop")
    services.require_safe("shop", write_reader(AMOUNT))


def test_an_app_that_sends_and_reads_a_type_can_deploy_a_new_value(services: Services) -> None:
    old = write_reader("state: Literal['new']", group="shop")
    new = write_reader("state: Literal['new', 'held']", group="shop")
    services.deploy("shop", old, "orders.send(Placed(state='new'), key='ann')")
    wait_until(lambda: "running version of this app sends" in services.check("shop", old).out, WAIT_S)
    result = services.check("shop", new)
    assert result.code == 0, result.out
    assert "That is safe if this version does not send that yet" in result.out
    services.require_break("shop", write_reader("state: Literal['held']", group="shop"))

    services.deploy("billing", write_reader("state: Literal['new']"))  # it only reads, so it can go first
    assert "Deploy billing first" in services.require_break("shop", new)


def test_a_service_that_sends_and_runs_a_job_can_change_its_arguments_in_steps(services: Services) -> None:
    def write(parameters: str) -> str:
        return "from uuid import UUID\n" + write_worker(f"notify({parameters})")

    def deploy(parameters: str, send: str) -> None:
        services.deploy("media", write(parameters), send)
        wait_until(lambda: "version of this app sends" in services.check("media", write(parameters)).out, WAIT_S)

    deploy("product: int", "notify.send(1)")
    assert "notify.product can be" in services.require_break("media", write("product: UUID"))
    assert "Give notify.shop a default" in services.require_break("media", write("product: int, shop: int"))
    assert "Give" not in services.require_break("media", write("item: int"))
    services.require_safe("media", write("product: int | UUID, shop: int = 0"))
    other_function = "@images.function\nasync def purge(product: int):\n    pass\n"
    assert "both product and item" in services.require_break("media", write("item: int") + other_function)

    deploy("product: int | UUID, shop: int = 0", "notify.send(UUID(int=1), 1)")
    narrow = write("product: UUID, shop: int")
    services.wait_until_handled("media", narrow)
    result = services.check("media", narrow)
    assert result.code == 0, result.out
    assert "rejects. That is safe if the running version of this app no longer sends that" in result.out

    deploy("product: int | UUID, shop: int = 0", "notify.options(delay='1h').send(1, 1)")
    assert "A delayed job fails" in services.require_break("media", narrow)


def test_an_app_that_sends_and_reads_a_union_can_add_and_remove_a_class(services: Services) -> None:
    returned = "class Returned(BaseModel):\n    type: Literal['returned'] = 'returned'\n    reason: str\n"
    narrow = write_reader("type: Literal['placed'] = 'placed'", CENTS, group="shop")
    wide = returned + narrow.replace("value=Placed", "value=Placed | Returned")
    for old, new, condition in ((narrow, wide, "does not send that yet"), (wide, narrow, "no longer sends that")):
        services.deploy("shop", old, SEND_CENTS)
        wait_until(lambda: "version of this app sends" in services.check("shop", old).out, WAIT_S)  # noqa: B023
        result = services.check("shop", new)
        assert (result.code, condition in result.out) == (0, True), result.out
        services.require_break("shop", old.replace("'placed'", "'ordered'"))


def test_the_recipe_for_a_rename_works_in_a_dataclass(services: Services) -> None:
    def write(field: str) -> str:
        dataclass = "import dataclasses\n@dataclasses.dataclass\nclass Placed:"
        return write_reader(field).replace("class Placed(BaseModel):", dataclass)

    services.deploy("shop", write_sender(CENTS), SEND_CENTS)
    services.deploy("billing", write(CENTS))
    output = services.require_break("billing", write(AMOUNT))
    accepting = write("amount: int = " + re.findall(r"dataclass, use pydantic's (Field\(.*\))", output)[0])
    services.require_safe("billing", accepting)
    services.deploy("billing", accepting)
    services.require_safe("shop", write_sender(AMOUNT))


def test_retries_are_decoded_but_not_what_is_done_behind_a_waiting_key(services: Services) -> None:
    body = "assert order.cents != 2"
    retrying = "retry=Retry(attempts=3, backoff_s='1h', keep_order=False), dlq='orders.dlq'"
    ordered = "retry=Retry(attempts=None, keep_order=True)"
    services.run("topic create orders")
    services.produce("orders", 'ann={"cents": 2}', 'bob={"cents": 1}')
    for group, options in (("mails", retrying), ("billing", ordered)):
        services.deploy(group, write_reader(CENTS, group=group, options=options, body=body))
        only_2 = write_reader("cents: Literal[2]", group=group)
        wait_until(lambda: "can read 1 waiting record\n" in services.check(group, only_2).out, WAIT_S)  # noqa: B023
        output = services.require_break(group, write_reader("cents: Literal[1]", group=group))
        assert "cannot read 1 of 1 waiting record" in output
        assert '{"cents": 2}' not in output and "add --show-values" in output
    mails = write_reader("cents: Literal[1]", group="mails")
    assert 'Example: {"cents": 2}' in services.check("mails", mails, "--show-values").out

    services.require_break("audit", write_reader("cents: Literal[2]", group="audit"))
    latest = write_reader(AMOUNT, group="audit", options="auto_offset_reset='latest'")
    assert "nothing waits" in services.require_break("audit", latest)  # but the sender will send cents again
    renamed = write_reader("cents: Literal[2]", group="bills", options="formerly='billing'")
    assert "can read 1 waiting record\n" in services.require_break("billing", renamed)
    limited = services.check("audit", write_reader(CENTS, group="audit"), "--records", "1")
    assert limited.code == 0
    assert "Raise --records" in limited.out


def test_delayed_events_are_decoded_up_to_the_limit(services: Services) -> None:
    accepting = write_deadlines('hold_id: int = Field(validation_alias=AliasChoices("hold", "hold_id"))')
    services.deploy("shop", write_deadlines("hold: int"), "send(*[Paid(hold=1)] * 600, Due(hold=7))")
    services.deploy("shop", accepting)
    services.stop("shop")
    assert "can read 601 waiting records" in services.require_safe("shop", accepting)
    output = services.require_break("shop", write_deadlines("hold_id: int"))
    assert "cannot read 1 of 601 waiting records\n    A delayed event fails" in output
    assert '"hold": 7' not in output
    for fields in ("hold_id: int", "hold_id: int = 0"):
        assert '"hold": 7' in services.check("shop", write_deadlines(fields), "--show-values").out
    assert "hold" in services.require_break("shop", write_deadlines("hold_id: int = 0"))

    limited = services.check("shop", write_deadlines("hold_id: int"), "--records", "600", "--strict")
    assert (limited.code, "0 breaking" in limited.out, "Raise --records" in limited.out) == (3, True, True)
    assert services.check("shop", accepting, "--records", "601", "--strict").code == 0
    services.produce("orders", 'ann={"type": "due"}')  # delayed events leave room for the records of the topic
    assert "cannot read 1 of 2 waiting" in services.check("shop", accepting, "--records", "1").out

    stream = "app = RedBroker(application_id='totals')\n" + write_sender(CENTS) + "app.stream('orders').to('copies')"
    assert "A delayed event fails" in services.require_break("totals", stream)


def test_a_rename_in_one_of_several_types_gets_the_advice_for_a_rename(services: Services) -> None:
    old = write_deadlines("hold: int")
    renamed = write_deadlines("hold_id: int")
    services.deploy("shop", old, "send(Paid(hold=1), Due(hold=7))")
    wait_until(lambda: "running version of this app sends" in services.check("shop", old).out, WAIT_S)
    assert "Give Due.note a default" in services.require_break("shop", write_deadlines("hold: int; note: str"))
    assert "AliasChoices" in services.require_break("shop", write_deadlines("hold_id: int", "number: int"))
    output = services.require_break("shop", renamed)
    assert "a default" not in output
    [field] = set(re.findall(r"Field\(validation_alias.*\)", output))

    services.stop("shop")  # now only the delayed event shows the old form
    assert field in services.require_break("shop", renamed)
    assert field in services.require_break("shop", write_deadlines("hold_id: int = 0"))
    services.require_safe("shop", write_deadlines("hold: int; note: str = ''"))
    services.require_safe("shop", write_deadlines("pass"))

    services.deploy("shop", old, "send(Due(hold=8))")
    for name in ("hold", "hold_id"):
        step = write_deadlines(f"{name}: int = {field}")
        services.require_safe("shop", step)
        services.deploy("shop", step, f"send(Due({name}=9))")


def test_a_waiting_record_of_a_union_without_tags_loses_only_fields_of_its_class(services: Services) -> None:
    def write(field: str) -> str:
        return textwrap.dedent(f"""
            class Placed(BaseModel):
                cents: int
                {field}
            class Cancelled(BaseModel):
                reason: str
                note: str = ""
            orders = app.topic("orders", key=str, value=Placed | Cancelled)
            orders.subscribe(group="shop")(lambda event: None)
        """)

    old = write("note: str = ''")
    services.deploy("shop", old, "orders.send(Cancelled(reason='late'), key='ann', delay='1h')")
    services.stop("shop")
    services.require_safe("shop", write("note: str = ''; coupon: str = ''"))

    services.deploy("shop", old, "orders.send(Placed(cents=1, note='gift'), key='ann', delay='1h')")
    services.stop("shop")
    assert "Placed.remark takes its default" in services.require_break("shop", write("remark: str = ''"))


def test_one_rename_is_reported_once_and_blames_only_its_type(services: Services) -> None:
    def write_other(code: str) -> str:
        return code.replace('orders.subscribe(group="shop")(lambda event: None)', "")

    old = write_deadlines("hold: int")
    renamed = write_deadlines("hold_id: int")
    services.deploy("shop", old, "send(Due(hold=7), Due(hold=8), Paid(hold=1))")
    for name in ("paying", "seating"):
        services.deploy(name, write_other(old), "send(Paid(hold=1))")
    wait_until(lambda: services.check("shop", old).out.count(" sends\n") == 4, WAIT_S)

    output = services.require_break("shop", renamed)
    assert output.count("A delayed event fails: Due.hold_id: Field required. Accept") == output.count("fails") == 1
    assert ("Paid" in output, ":-1" in output, "3 breaking" in output) == (False, False, True), output
    assert output.count("Due.hold_id is missing") == 1
    assert "If paying or seating sends Due, deploy it so that it sends only the new form. If not," in output
    results = services.check("shop", renamed, "--format", "json").json["results"]
    assert {result["service"] for result in results if result["role"] == "reader"} == {"shop", "paying", "seating"}

    # Two causes stay apart.
    services.deploy("seating", write_other(write_deadlines("hold: int", "number: int")), "send(Paid(number=1))")
    output = services.require_break("shop", renamed)
    assert "If paying sends Due," in output
    assert "If seating sends Due or Paid," in output
    assert services.require_break("shop", write_deadlines("hold_id: int", "number: int")).count("fails") == 2


def test_a_running_app_that_has_not_sent_yet_may_send_the_old_form(services: Services) -> None:
    def require_unknown(code: str, sentence: str) -> None:
        result = services.check("shop", code, "--strict")
        assert (result.code, "0 breaking" in result.out, sentence in result.out) == (3, True, True), result.out

    old = write_deadlines("hold: int")
    renamed = write_deadlines("hold_id: int")
    services.run("topic create orders")
    services.deploy("shop", old)
    require_unknown(renamed, "Due.hold_id is missing. That is safe only if the running version of this app does not")
    require_unknown(write_deadlines("pass"), "That is safe only if this version does not send that")
    services.require_safe("shop", old)
    services.require_safe("shop", write_deadlines("hold: int; note: str = ''"))
    services.stop("shop")
    services.require_safe("shop", renamed)

    services.deploy("shop", renamed)
    services.start("web", old.replace('orders.subscribe(group="shop")', ""))
    wait_until(lambda: "service web does not" in services.check("shop", renamed).out, WAIT_S)


def test_a_version_that_has_not_sent_yet_may_send_its_new_form_to_other_services(services: Services) -> None:
    old = write_deadlines("hold: int")
    renamed = write_deadlines("hold_id: int")
    services.run("topic create orders")
    services.deploy("billing", old.replace('group="shop"', 'group="billing"'))
    services.require_safe("shop", old)
    result = services.check("shop", renamed, "--strict")
    assert (result.code, "0 breaking" in result.out) == (3, True), result.out
    assert "(service billing) may not be able to read what this app can send" in result.out

    # Now the type has a known sender, so this app counts only as a reader.
    sender = write_deadlines("hold: int; hold_id: int").replace('orders.subscribe(group="shop")', "")
    services.deploy("web", sender, "orders.send(Due(hold=7, hold_id=7), key='ann')")
    wait_until(lambda: services.check("shop", renamed, "--strict").code == 0, WAIT_S)


def test_a_delivered_event_of_an_earlier_version_is_no_break(services: Services) -> None:
    accepting = write_deadlines('hold_id: int = Field(validation_alias=AliasChoices("hold", "hold_id"))')
    renamed = write_deadlines("hold_id: int")
    services.deploy("shop", accepting, "orders.send(Paid(hold=1), key='ann')")
    services.produce("orders", 'ann={"type": "due", "hold": 7}')  # as a delayed event of the earlier version arrives
    services.wait_until_handled("shop", renamed)
    result = services.check("shop", renamed)
    assert (result.code, "an earlier version" in result.out) == (0, True), result.out
    assert "without a declaration" not in result.out

    services.stop("shop")  # no running sender has replaced the form
    services.require_break("shop", renamed)


def test_the_arguments_of_jobs_are_compared_and_delayed_jobs_decoded(services: Services) -> None:
    functions = ("resize(image: int, width: int = 0)", "purge()")
    services.deploy("media", write_worker(*functions), "resize.options(delay='1h').send(7)")
    services.require_safe("media", write_worker("resize(image: int, width: int = 0, dpi: int = 0)", "purge()", "tag()"))
    output = services.require_break("media", write_worker("resize(photo: int, width: int = 0)", "purge()"))
    assert "A delayed job fails" in output
    assert "\n    resize.photo is missing" in output
    unused = write_worker("resize(image: int)")
    wait_until(lambda: services.check("media", unused, "--strict").code == 3, WAIT_S)
    assert services.check("media", unused).code == 0

    services.stop("media")
    services.deploy("web", write_worker(*functions), "purge.send()")
    services.stop("web")
    services.deploy("media", write_worker(*functions))
    wait_until(lambda: "service web can send" in services.check("media", unused).out, WAIT_S)
    assert "purge is not a function of its workers" in services.require_break("media", unused)
    result = services.check("web", write_worker("resize(image: int)", "purge()"))
    assert result.code == 0, result.out  # the sender goes first


def test_a_reply_is_compared_with_the_type_that_its_caller_has_passed(services: Services) -> None:
    def write_caller(*fields: str) -> str:
        return f"class Price(BaseModel):\n    {'; '.join(fields)}\nimages = app.queue('images', value=int)\n"

    def write_replier(*fields: str) -> str:
        return write_caller(*fields) + "@images.worker\nasync def find(image: int) -> list[Price]:\n    return []\n"

    services.deploy("media", write_replier(CENTS))
    services.deploy("shop", write_caller(CENTS), "images.request(1, reply=list[Price])")
    assert "Price.cents is missing" in services.require_break("media", write_replier(AMOUNT))
    assert "shop can read the replies" in services.require_safe("media", write_replier(CENTS, AMOUNT))
    assert "Price.amount is missing" in services.require_break("shop", write_caller(AMOUNT))
    assert "can read the replies of service media" in services.require_safe("shop", write_caller(CENTS))

    services.deploy("shop", write_caller(CENTS))  # it has not asked since its restart
    assert "only its earlier version has" in services.check("media", write_replier(AMOUNT)).out
    services.require_safe("media", write_replier(CENTS))


def test_a_job_that_has_ended_behind_a_retrying_one_does_not_count(services: Services) -> None:
    worker = write_worker("resize(image: int)").replace("pass", "assert image != 1")
    worker = worker.replace("'images'", "'images', retry=Retry(attempts=3, backoff_s='1h')")
    services.deploy("media", worker + "async def send():\n    await resize.send(1)\n    await resize.send(2)", "send()")
    only_1 = write_worker("resize(image: Literal[1])")
    wait_until(lambda: "can read 2 waiting jobs" in services.check("media", only_1).out, WAIT_S)
    services.stop("media")
    output = services.require_break("media", write_worker("resize(image: Literal[2])"))
    assert "cannot read 1 of 2 waiting jobs" in output


def test_a_stream_is_checked_from_where_it_has_stopped(services: Services) -> None:
    def write_stream(field: str) -> str:
        app = "app = RedBroker(application_id='totals')\n"
        return app + write_sender(field) + "app.stream('orders').to('copies')"

    services.deploy("totals", write_stream(CENTS))
    services.produce("orders", 'ann={"cents": 1}')
    services.wait_until_handled("totals", write_stream(AMOUNT))
    services.stop("totals")
    services.produce("orders", 'ann={"cents": 2}')
    assert "cannot read 1 of 1 waiting record" in services.require_break("totals", write_stream(AMOUNT))


def test_a_group_without_types_is_unknown_and_the_check_changes_nothing(services: Services) -> None:
    services.run("topic create orders")
    services.produce("orders", 'ann={"cents": 1}')
    services.run("group seek legacy --topic orders --to start --yes")

    def dump_all() -> dict[bytes, Any]:
        return {key: services.storage.command("DUMP", key) for key in services.storage.command("KEYS", "*")}

    before = dump_all()
    code = write_reader(CENTS, options="to=orders") + write_worker("purge()") + "app.topic('new', value=Placed)"
    result = services.check("shop", code)
    assert result.code == 0, result
    assert re.search(r"\? orders: the group legacy .*\n.*no app has declared its types", result.out)
    assert "new: it does not exist yet" in result.out
    assert services.check("shop", code, "--strict").code == 3
    assert dump_all() == before


def test_a_login_that_may_only_describe_and_read_sees_only_its_own(tmp_path: Path) -> None:
    with running_teams(tmp_path) as teams, contextlib.closing(Services(tmp_path, teams.storage)) as services:
        services.deploy("shop", write_sender(CENTS), SEND_CENTS)
        services.deploy("billing", write_reader(CENTS))
        services.deploy("secret", write_reader(CENTS, group="secret"))
        services.deploy("media", write_worker("resize(image: int)"), "resize.options(delay='1h').send(7)")
        teams.user("admin").out("acl add alice -o read --topic orders --topic images")
        teams.user("admin").out("acl add alice -o describe --group billing --group images --group mails")
        login = {
            "REDBROKER_STORAGE_URL": "kafka://" + teams.servers.addresses["sasl_ssl"].rpartition("/")[2],
            "REDBROKER_KAFKA_USERNAME": "alice",
            "REDBROKER_KAFKA_PASSWORD_FILE": teams.file("password", "alice-secret"),
            "REDBROKER_KAFKA_TLS_CA_FILE": str(teams.servers.authority.ca),
        }
        result = services.check("shop", write_sender(AMOUNT) + "app.topic('hidden', value=Placed)", **login)
        assert result.code == 3, result
        assert "Deploy billing first" in result.out
        assert "may describe only some groups" in result.out
        assert "may not describe the topic" in result.out
        assert "secret" not in result.out + result.err
        result = services.check("mails", write_reader(AMOUNT, group="mails") + write_worker("purge()"), **login)
        assert "cannot read 1 of 1 waiting record" in result.out
        assert "cannot read 1 of 1 waiting job" in result.out

        services.deploy("shop", write_sender(CENTS), "orders.send(Placed(cents=2), key='ann', delay='1h')")
        result = services.check("mails", write_reader("cents: Literal[1]", group="mails"), **login)
        assert "cannot read 1 of 2 waiting records\n    A delayed event fails" in result.out


@pytest.mark.matrix
def test_on_apache_kafka_only_waiting_records_are_checked(services: Services, tmp_path: Path) -> None:
    kafka_jars = fetched(jars(), "Java and Maven")
    with Issuer() as issuer, ApacheKafka(kafka_jars, Authority(tmp_path), issuer) as kafka:
        login = {
            "REDBROKER_STORAGE_URL": "kafka+sasl_plaintext://" + kafka.addresses["sasl_plaintext"],
            "REDBROKER_KAFKA_USERNAME": "admin",
            "REDBROKER_KAFKA_MECHANISM": "PLAIN",
            "REDBROKER_KAFKA_PASSWORD_FILE": str(tmp_path / "password"),
        }
        (tmp_path / "password").write_text("admin-secret")
        (tmp_path / "shop.py").write_text(SERVICE.format(name="shop", code=write_sender(CENTS)))
        words = build_warm_command(tmp_path, "shop", SEND_CENTS)
        subprocess.run(words, env={**os.environ, **login}, input=b"", timeout=WAIT_S, check=True)
        result = services.check("billing", write_reader(AMOUNT), **login)
    assert result.code == 3, result
    assert "Apache Kafka does not store the types of services" in result.out
    assert "cannot read 1 of 1 waiting record" in result.out


@pytest.mark.parametrize("options", [("--records", "0"), ("--format", "yaml")])
def test_a_wrong_option_is_a_usage_error(services: Services, options: tuple[str, str]) -> None:
    result = services.check("shop", write_sender(CENTS), *options)
    assert result.code == 2
    assert f"{options[0]} takes" in result.err


def test_the_options_for_the_kafka_port_are_refused() -> None:
    result = command("--bootstrap-server", "127.0.0.1:9092", "check", "shop:app")
    assert result.code == 2
    assert "connects as your app does" in result.err
