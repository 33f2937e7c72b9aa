"""Commands and pages show the outages of a service. The referee is a file without which its functions fail."""

import subprocess
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.support.console import running_console
from tests.support.programs import build_warm_command
from tests.support.secure_servers import PASSWORDS
from tests.support.servers import Server, wait_until
from tests.support.teams import Commands, running_teams

SERVICE = """
from pathlib import Path
from redbroker import RedBroker, Retry

app = RedBroker({url!r}, **{login!r})
retry = Retry(outage_on=(ConnectionError,))

def call_bank():
    if not Path({switch!r}).exists():
        raise ConnectionError("<b>[red]\\x1b[2J https://shop:hunter2@bank\\nhunter2")

@app.topic("a.orders").subscribe(group="a.billing", retry=retry)
async def bill(value):
    call_bank()

mails = app.queue("a.mails", retry=retry)

@mails.function(every="1s", skip_if_busy=False)
async def greet():
    call_bank()

@mails.function(every="1s")
async def remind(): ...

app.run()
"""
REASON = "ConnectionError: <b>[red]\x1b[2J https://***@bank"
DESCRIBES = {"bill": "group describe a.billing", "greet": "queue describe a.mails"}


def load_outages(commands: Commands) -> list[Any]:
    """Return the outages of the group and of the queue."""
    outages = []
    for line in DESCRIBES.values():
        result = commands(line, "--format", "json")
        outages += result.json["outages"] if result.code == 0 else []
    return outages


@pytest.mark.long
@pytest.mark.parametrize("scheme", ["redis", "kafka"])
def test_an_outage_is_shown_until_it_ends_or_its_process_dies(valkey: Server, tmp_path: Path, scheme: str) -> None:
    with ExitStack() as stack:
        storage_url = valkey.url
        url = valkey.url
        commands = Commands(after=("--storage", valkey.url))
        login = {}
        if scheme == "kafka":  # as a team that has only the permissions of the guide
            teams = stack.enter_context(running_teams(tmp_path))
            storage_url = teams.storage.url
            url = f"kafka://{teams.servers.addresses['sasl_ssl']}"
            commands = teams.user("alice")
            login = {
                "kafka_username": "alice",
                "kafka_password_file": teams.file("password", PASSWORDS["alice"]),
                "kafka_tls_ca_file": str(teams.servers.authority.ca),
            }
        switch = tmp_path / "bank is up"
        (tmp_path / "shop.py").write_text(SERVICE.format(url=url, login=login, switch=str(switch)))
        (tmp_path / "order").write_text('"order"\n')
        commands.out("topic create a.orders")
        commands.out(f"produce a.orders --file {tmp_path / 'order'}")
        began_ms = time.time() * 1000
        service = stack.enter_context(subprocess.Popen(build_warm_command(tmp_path, "shop")))
        stack.callback(service.kill)

        wait_until(lambda: len(load_outages(commands)) == 2, 90)
        for function, outage in zip(DESCRIBES, load_outages(commands), strict=True):
            assert outage["function"] == function
            assert outage["reason"].startswith(REASON)
            assert began_ms <= outage["since_ms"] <= time.time() * 1000
        for function, line in [*DESCRIBES.items(), ("greet", "queue list"), ("greet", "group describe a.mails")]:
            text = commands.out(line)
            assert text.count(f"An outage holds up {function} since 20") == 1
            assert r"in 1 process: ConnectionError: <b>[red]\x1b[2J https://***@bank" in text
            assert "hunter2" not in text
        site = stack.enter_context(running_console(storage_url))
        for path in ("/", "/group?name=a.billing", "/queues/a.mails"):
            page = site.get(path).text
            assert "ConnectionError: &lt;b&gt;[red]" in page
            assert "hunter2" not in page

        switch.touch()
        wait_until(lambda: not load_outages(commands), 30)
        switch.unlink()
        commands.out(f"produce a.orders --file {tmp_path / 'order'}")
        wait_until(lambda: len(load_outages(commands)) == 2, 30)
        service.kill()
        wait_until(lambda: not load_outages(commands), 15)
