"""Commands and pages show what runs behind each member. The referee is what the test has started."""

import re
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from redbroker import Connection
from redbroker.engine.rules.share_group import ShareHeartbeat
from redbroker.security.acls import Operation, ResourceType
from tests.console.users import Person, plain, with_acls
from tests.support.command import command
from tests.support.console import allow
from tests.support.programs import build_warm_command
from tests.support.servers import Server, wait_until
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow


FACTORY = """
from redbroker import RedBroker

def create_app():
    return RedBroker({url!r}, {settings})
"""
SERVICE = """
from functools import partial
from factory import create_app

app = create_app()

@app.topic("orders").subscribe(group="billing")
async def bill(value): ...

async def refund(reason, value): ...

app.topic("returns").subscribe(group="billing")(partial(refund, "returned"))
mails = app.queue("mails")

@mails.function
async def greet(): ...

@mails.function
async def remind(): ...
"""
STREAMS = 'app.stream("clicks").to("copies")'


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def write_service(folder: Path, url: str, settings: str = "", more_code: str = "") -> None:
    (folder / "factory.py").write_text(FACTORY.format(url=url, settings=settings))
    (folder / "invoices.py").write_text(SERVICE + more_code)


def start_service(stack: ExitStack, folder: Path) -> str:
    """Start a process of the service, and return it as `host:pid`."""
    (folder / "launch.py").write_text(
        "import os\nprint(os.getpid(), flush=True)\nfrom redbroker.cli import main\nmain(['run', 'invoices:app'])"
    )
    process = stack.enter_context(subprocess.Popen(build_warm_command(folder, "launch"), stdout=subprocess.PIPE))
    stack.callback(process.terminate)
    assert process.stdout is not None
    return f"{socket.gethostname()}:{int(process.stdout.readline())}"


def wait_for_members(count: int, *words: str) -> list[dict[str, Any]]:
    """Wait until a command that describes a group shows this many members, and return them."""
    members = []

    def has_all_members() -> bool:
        result = command(*words, "--format", "json")
        members[:] = result.json["members"] if result.code == 0 else []
        return len(members) == count

    wait_until(has_all_members, timeout_s=90)
    return members


def list_labels(members: list[dict[str, Any]]) -> list[tuple[str, str, str]]:
    return sorted((member["service"], member["process"], member["handler"]) for member in members)


@pytest.mark.parametrize("scheme", ["redis", "kafka"])
def test_members_are_shown_with_their_service_process_and_handler(
    valkey: Server, tmp_path: Path, stack: ExitStack, scheme: str
) -> None:
    url = valkey.url
    before: tuple[str, ...] = ()
    after: tuple[str, ...] = ("--storage", valkey.url)
    if scheme == "kafka":
        address = f"127.0.0.1:{stack.enter_context(WorkerProcess(valkey.url)).wait_ready()}"
        url = f"kafka://{address}"
        before = ("--bootstrap-server", address)
        after = ()
    write_service(tmp_path, url)
    processes = sorted(start_service(stack, tmp_path) for _ in range(2))

    members = wait_for_members(4, *before, "group", "describe", "billing", *after)
    assert list_labels(members) == [("invoices", process, name) for process in processes for name in ("bill", "refund")]
    workers = wait_for_members(2, *before, "queue", "describe", "mails", *after)
    assert list_labels(workers) == [("invoices", process, "greet, remind") for process in processes]
    assert {member["client"] for member in members + workers} == {"redbroker"}  # quotas depend on it

    text = command(*before, "group", "describe", "billing", *after).out
    member_ids = {(member["process"], member["handler"]): member["member"] for member in members}
    for process in processes:
        paragraph = [
            f"service invoices  process {process}",
            f"  member {member_ids[process, 'bill']}  runs bill",
            f"  member {member_ids[process, 'refund']}  runs refund",
        ]
        assert "\n".join(paragraph) in text


@pytest.mark.parametrize(
    ("settings", "name", "shown_name"),
    [
        ("application_id='shop'", "shop", "shop"),
        (r"application_id='shop', service_name='[red]é\x1b[2J\n'", "[red]é\x1b[2J\n", r"[red]é\x1b[2J\n"),
    ],
)
def test_the_setting_or_the_application_id_names_a_service_with_streams(
    valkey: Server, tmp_path: Path, stack: ExitStack, settings: str, name: str, shown_name: str
) -> None:
    write_service(tmp_path, valkey.url, settings, STREAMS)
    process = start_service(stack, tmp_path)
    describe = ("group", "describe", "shop", "--storage", valkey.url)
    assert list_labels(wait_for_members(1, *describe)) == [(name, process, "streams")]
    assert f"service {shown_name}  process {process}" in command(*describe).out


def list_cells(html: str, element_id: str) -> list[list[str]]:
    """Return the text in the cells of the first table at or after an element."""
    table = html.partition(f'id="{element_id}"')[2].partition("</table>")[0].partition("</thead>")[2]
    rows = []
    for row in table.split("<tr>")[1:]:
        cells = re.split(r"<td[^>]*>", row)[1:]
        rows.append([plain(cell).replace(" ,", ",") for cell in cells])
    return rows


def test_the_console_shows_services_as_text_and_only_in_groups_that_the_user_may_see(
    valkey: Server, tmp_path: Path, stack: ExitStack
) -> None:
    name = "<b>shop</b>"
    write_service(tmp_path, valkey.url, f"service_name={name!r}")
    processes = sorted(start_service(stack, tmp_path) for _ in range(2))
    wait_for_members(4, "group", "describe", "billing", "--storage", valkey.url)
    wait_for_members(2, "queue", "describe", "mails", "--storage", valkey.url)
    site = stack.enter_context(with_acls(valkey, allow_everyone_if_no_acl_found=False))

    def get_page(user: str, path: str) -> str:
        return Person(site, user).get(path).text

    async def join_without_label(connection: Connection) -> None:
        heartbeat = ShareHeartbeat("plain", 0, topics=("mails",), client_id="rdkafka", client_host="10.0.0.7")
        await connection.engine.groups.share_heartbeat("mails", heartbeat)

    site.run(join_without_label)
    overview = get_page("root", "/")
    assert list_cells(overview, "services") == [
        [name, "running", "2", "billing, mails"],
        ["mails", "running", "1", "mails"],
    ]

    group_page = get_page("root", "/group?name=billing")
    assert "in 2 processes" in group_page
    assert [row[:3] for row in list_cells(group_page, "members")] == [
        [name, processes[0], "bill"],
        ["", "", "refund"],
        [name, processes[1], "bill"],
        ["", "", "refund"],
    ]
    mixed_page = get_page("root", "/group?name=mails")
    assert list_cells(mixed_page, "members")[-1][-1] == "plain rdkafka at 10.0.0.7"
    assert "processes</small>" not in mixed_page
    queue_rows = list_cells(get_page("root", "/queues/mails"), "members")
    assert sorted(row[:2] for row in queue_rows) == sorted(
        [["10.0.0.7", "–"], *([process, name] for process in processes)]
    )
    assert [row[2] for row in list_cells(get_page("root", "/groups"), "groups")] == [name, name]

    assert get_page("root", "/find?q=shop").count("group of the service &lt;b&gt;shop") == 2

    assert "billing" not in get_page("alice", "/find?q=shop")
    assert "shop" not in get_page("alice", "/")
    site.run(partial(allow, name="billing", kind=ResourceType.GROUP, operation=Operation.DESCRIBE))
    site.run(partial(allow, name="orders", kind=ResourceType.TOPIC, operation=Operation.DESCRIBE))
    overview = get_page("alice", "/")
    assert list_cells(overview, "services") == [[name, "running", "2", "billing"]]
