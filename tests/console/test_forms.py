"""Whatever a person types into a form, the console accepts it, or shows the form again and says what is wrong.

The test finds the forms on the pages that links lead to, so it also tries new ones.
"""

import re
from collections.abc import Iterator

import httpx
import pytest

from redbroker import Connection, Producer, RedBroker
from redbroker.engine.groups.offsets import Commit
from tests.console.test_templates import kind
from tests.console.text_browser import Form, Page
from tests.console.users import Person, plain, with_acls
from tests.support.console import QUICK
from tests.support.servers import Server

pytestmark = pytest.mark.slow

MISTAKES = ("äö²", "-3", "@2099-01-01T12:00Z", "1790000000000", "9" * 5_000, "mail")
MISTAKES_BY_TYPE = {"number": ("1e3", "1790000000000"), "datetime-local": ("1970-01-01T00:00", "9998-12-31T00:00")}
"""Browsers send nothing else from such fields."""
VALID = {"name": "news", "user": "ann", "password": "a-password", "again": "a-password", "before": "0"}
"""For empty fields, so that the mistake in another field is the only one."""
NOT_KEPT = ("password", "datetime-local")
"""A password is never sent back, and a script fills in the times."""
WRONG_WORDS = re.compile(r"(?<!\w)--[a-z]+|`|\d\d:\d\d:\d\d(?![.\d]*(Z|[+-]\d| [A-Z+-]))")
"""An option without its command, a backtick, and a time without its zone."""
NOTICE = re.compile(r'<(p|section) [^>]*(?:id="error"|class="notice (?:bad|warn))[^>]*>(.*?)</\1>', re.S)


async def fill(connection: Connection) -> None:
    for name in ("orders", "orders.dlq"):
        await connection.engine.topics.create(name, 1)
    failure = {"redbroker-attempt": "1", "redbroker-group": "billing", "redbroker-origin": "orders/0/0/1"}
    async with Producer(connection) as producer:
        await producer.send("orders", b"{}", key=b"ann")
        await producer.send("orders.dlq", b"{}", key=b"ann", headers=failure)
    for group in ("billing", "mail"):
        await connection.engine.offsets.commit(group, [Commit("orders", 0, 0)])
    app = RedBroker(connection)
    mails = app.queue("mails", value=str)
    async with app.sending():
        await mails.send("hello", delay="1h")


def find_forms(client: httpx.Client) -> list[tuple[httpx.URL, Form]]:
    """Return one form of each kind that has a field to type in, and the URL of its page."""
    forms = {}
    urls = {kind("/"): client.base_url.join("/")}
    for url in (waiting := [*urls.values()]):
        page = Page(client.get(url).text)
        for form in page.forms:
            if form.typed:
                action = url.join(form.attributes.get("action", ""))
                forms.setdefault((kind(action.path), *form.values), (url, form))
        for link in map(url.join, page.targets):
            if link.host == url.host and kind(str(link)) not in urls:
                urls[kind(str(link))] = link
                waiting.append(link)
    return list(forms.values())


def list_mistakes(form: Form) -> Iterator[tuple[str, dict[str, str]]]:
    """Yield the name of a field with a mistake, and all values. Each choice can change what a field means."""
    values = {name: value or VALID.get(name, "") for name, value in form.values.items() if value is not None}
    cases = [(name, values) for name in form.typed]
    for choice, option in form.choices:
        names = [name for name in form.typed if name in ("value", "key", "q", option)]
        cases += [(name, values | {choice: option}) for name in names]
    for name, others in cases:
        for mistake in MISTAKES_BY_TYPE.get(form.typed[name], MISTAKES):
            yield name, others | {name: mistake}


def has_field(markup: str, name: str, value: str | None = None) -> bool:
    """Return whether a page has a form with this field, and with this value in any of its fields."""
    forms = [form for form in Page(markup).forms if name in form.values]
    return any(value is None or value in form.values.values() for form in forms)


def test_no_mistake_breaks_a_page_loses_the_form_or_gets_a_message_for_commands(valkey: Server) -> None:
    faults = {}
    with with_acls(valkey) as site:
        site.run(fill)
        headers = Person(site).headers | {"Origin": site.url}
        with httpx.Client(base_url=site.url, headers=headers, **QUICK) as client:
            forms = find_forms(client)
            assert len(forms) >= 15
            for url, form in forms:
                action = url.join(form.attributes.get("action", ""))
                for name, values in list_mistakes(form):
                    if form.attributes.get("method") == "post":
                        response = client.post(action, data=values)
                    else:
                        response = client.get(action.copy_with(params=values))
                    notices = [text for _, text in NOTICE.findall(response.text)]
                    words = plain(re.sub(r"<code>redbroker .*?</code>", "", " ".join(notices)))
                    is_kept = has_field(response.text, name, None if form.typed[name] in NOT_KEPT else values[name])
                    is_lost = response.is_error and not is_kept and has_field(client.get(url).text, name)
                    if response.is_server_error or is_lost or WRONG_WORDS.search(words):
                        faults[action.path, name, values[name][:20]] = (response.status_code, is_lost, words[:200])
    assert not faults, "\n".join(f"{place}: {fault}" for place, fault in faults.items())
