"""The console gives no user more power over users, ACLs and quotas than the Kafka port does."""

import asyncio
import re
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from urllib.parse import quote

import bcrypt
import httpx
import pytest

from redbroker import Connection
from redbroker.admin.acls import format_as_word
from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import (
    alter_client_quotas,
    alter_user_scram_credentials,
    create_acls,
    delete_acls,
    describe_acls,
    describe_client_quotas,
    describe_user_scram_credentials,
)
from redbroker.broker.authorizer import CLUSTER_NAME, AclRules, Operation, ResourceType
from redbroker.broker.server import Server
from redbroker.console.hosting.proxy import Proxy
from redbroker.console.hosting.serving import serve
from redbroker.console.pages import acls, quotas, users
from redbroker.engine.metadata.security import Security
from redbroker.security.acls import AclBinding
from redbroker.security.permissions import Permission
from redbroker.security.quotas import PRODUCER_BYTES, QuotaEntity, pack_quotas
from redbroker.security.scram import Mechanism, derive
from redbroker.security.users import make_user_field
from redbroker.settings.config import Settings
from tests.broker.http.calls import port_of
from tests.console.test_templates import CHECK, HOSTILE, OPEN_ALL, OUT_OF_SIGHT, PHONE, check_markup
from tests.console.text_browser import Page
from tests.console.users import PASSWORD, PASSWORDS, Person, acl, audit_lines, store, with_acls
from tests.support.certificates import Authority
from tests.support.console import Site
from tests.support.kafka_port import serving
from tests.support.logins import login_client, set_password
from tests.support.raw import trusting
from tests.support.servers import Server as Valkey
from tests.support.transactions import TransactionalProducer

pytestmark = pytest.mark.slow


ACL = acl("ann", "read", topic="orders")
TABLES: dict[str, Any] = {
    "users": {make_user_field(Mechanism.SCRAM_SHA_256, "ann"): derive(Mechanism.SCRAM_SHA_256, "old").pack()},
    "acls": ACL,
    "quotas": pack_quotas({(QuotaEntity("ann"), PRODUCER_BYTES): 5.0}),
}
LIKE = quote(acls.without_operation(AclBinding.unpack(min(ACL))).pack())
OF = quote(QuotaEntity("ann").pack())
FORM = {"name": "new", "confirm": "ann", "read": "on", "user": "ann", "fetch": "1", **PASSWORDS}
APIS = {
    "GET /access": describe_user_scram_credentials,
    "GET /access/user?name=ann": describe_user_scram_credentials,
    "GET /access/acls": describe_acls,
    "GET /access/quotas": describe_client_quotas,
    "POST /access/users": alter_user_scram_credentials,
    "POST /access/user?name=ann": alter_user_scram_credentials,
    "GET /access/user/delete?name=ann": alter_user_scram_credentials,
    "POST /access/user/delete?name=ann": alter_user_scram_credentials,
    "GET /access/acls/add": create_acls,
    "POST /access/acls/add?user=ann&topic=a&producer=1": create_acls,
    f"GET /access/acls/remove?like={LIKE}": delete_acls,
    f"POST /access/acls/remove?like={LIKE}": delete_acls,
    "POST /access/quotas": alter_client_quotas,
    f"GET /access/quota?of={OF}": alter_client_quotas,
    f"POST /access/quota?of={OF}": alter_client_quotas,
}
"""Each route, and the request of Kafka that does the same."""
CHANGES = [each.removeprefix("POST ") for each in APIS if each.startswith("POST")]
LOCAL = "kafka=plaintext://127.0.0.1:0"
LOGIN = "kafka=sasl_plaintext://127.0.0.1:0"
CERTIFICATES = "kafka=ssl://127.0.0.1:0,client_auth=required"


def test_each_route_needs_the_right_of_its_kafka_request(valkey: Valkey) -> None:
    routes = [route for part in (acls, quotas, users) for route in part.routes]
    assert {each.partition("?")[0] for each in APIS} == {
        f"{method} {route.path}" for route in routes for method in (route.methods or set()) - {"HEAD"}
    }
    operations = [
        format_as_word(permission.operation)
        for permission in Permission
        if permission.resource_type is ResourceType.CLUSTER
    ]
    granted = {field: "" for each in operations for field in acl(each, each, cluster=True)}
    rules = AclRules(map(AclBinding.unpack, granted))

    def has(name: str, operation: Operation) -> bool:
        return rules.allows(f"User:{name}", "", operation, ResourceType.CLUSTER, CLUSTER_NAME)

    with with_acls(valkey) as site:
        store(site, **TABLES | {"acls": ACL | granted})
        for name in operations:
            person = Person(site, name)
            for route, module in APIS.items():
                method, path = route.split()
                response = person.get(path) if method == "GET" else person.post(path, **FORM)
                allowed = has(name, module.API.request_permission.operation)
                if path == "/access" and response.status_code == 303:
                    assert (allowed, response.headers["location"]) == (False, "/access/quotas")
                else:
                    assert response.status_code == ({"GET": 200, "POST": 303}[method] if allowed else 403), route
            in_menu = has(name, Operation.DESCRIBE) or has(name, Operation.DESCRIBE_CONFIGS)
            assert ('href="/access"' in person.get("/queues").text) is in_menu, name


@asynccontextmanager
async def worker(valkey: Valkey, *, own_port: str = "", **settings: Any) -> AsyncIterator[tuple[Server, str]]:
    """Run a worker and a console that allows changes, and return its URL. `own_port`: the command that serves it."""
    given = Settings(storage_url=valkey.url, http_port=0, **settings)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        async with open_engine(given) as engine, serving(engine, given, Proxy(port, "s")) as server:
            await engine.security.change(**TABLES)
            secret = "" if own_port else "s"
            of_worker = own_port != "console"
            console = asyncio.create_task(serve(listener, given, may_change=True, secret=secret, of_worker=of_worker))
            try:
                yield server, f"http{'s' * given.http_tls}://127.0.0.1:{port if own_port else port_of(server)}"
            finally:
                console.cancel()
                await asyncio.wait([console])


async def attempts(server: Server, url: str, **options: Any) -> set[str]:
    """Try all changes, and return the tables that differ then. Pages must offer a change only if it is possible."""
    security = server.engine.security
    await security.load()
    before = {name: dict(getattr(security, name)) for name in TABLES}
    options["headers"] = {"Origin": url, "X-RedBroker-Kafka-Login": "1"} | options.get("headers", {})
    async with httpx.AsyncClient(base_url=url, timeout=30, **{"verify": False, **options}) as client:
        pages = {name: await client.get(f"/access/{name}".removesuffix("/users")) for name in TABLES}
        assert {each.status_code for each in pages.values()} == {200}
        for path in CHANGES:
            assert (await client.post(path, data=FORM)).status_code < 500
    await security.load()
    changed = {name for name in TABLES if getattr(security, name) != before[name]}
    assert {name for name, each in pages.items() if re.search('method="post"|/acls/add', each.text)} == changed
    return changed


@pytest.mark.parametrize("checked", [True, False])
async def test_a_user_of_the_password_file_changes_nothing(valkey: Valkey, tmp_path: Path, checked: bool) -> None:
    file = tmp_path / "users"
    file.write_text(f"bob:{bcrypt.hashpw(b'secret', bcrypt.gensalt(4)).decode()}")
    settings = {"listeners": [LOGIN], "http_users_file": file, "super_users": ("root", "bob"), "acls": checked}
    async with worker(valkey, **settings) as (server, url):
        await set_password(server.engine, "root", PASSWORD)
        assert await attempts(server, url, auth=("bob", "secret")) == set()
        assert await attempts(server, url, auth=("root", PASSWORD)) == {"users", "quotas", *["acls"] * checked}
        async with login_client(server) as client:
            assert (await client.scram("new", PASSWORD)).error_code == 0, "the new user can log in"


@pytest.mark.parametrize(("listener", "changed"), [(LOGIN, ()), (CERTIFICATES, TABLES)])
async def test_a_certificate_changes_only_if_a_listener_accepts_it(
    valkey: Valkey, tmp_path: Path, listener: str, changed: Any
) -> None:
    authority = Authority(tmp_path)
    settings = {
        "http_tls": True,
        "http_client_subjects": "CN=carol,OU=clients,O=RedBroker",
        "listeners": [listener],
        "tls_cert_file": authority.issue("worker", "127.0.0.1").both,
        "tls_client_ca_file": authority.ca,
        "tls_principal_mapping_rules": "RULE:^CN=([^,]+),.*$/$1/",
        "super_users": ("carol",),
    }
    context = trusting()
    context.load_cert_chain(authority.issue("carol").both)
    async with worker(valkey, **settings) as (server, url):
        assert await attempts(server, url, verify=context) == set(changed)


@pytest.mark.parametrize("own_port", ["", "dev"])
async def test_without_logins_a_user_can_do_what_each_client_can(valkey: Valkey, own_port: str) -> None:
    async with worker(valkey, own_port=own_port, listeners=[LOCAL], http_allow_anonymous=True) as (server, url):
        assert await attempts(server, url, headers={"X-Forwarded-For": "192.0.2.1"}) == set()
        assert await attempts(server, url) == {"users", "quotas"}


@pytest.mark.parametrize("own_port", ["", "console"])
@pytest.mark.parametrize("is_allowed", [False, True])
async def test_a_reverse_proxy_needs_a_login_or_the_setting(valkey: Valkey, own_port: str, is_allowed: bool) -> None:
    async with (
        worker(valkey, own_port=own_port, listeners=[LOCAL], http_allow_anonymous=is_allowed) as (_, url),
        httpx.AsyncClient(timeout=30) as client,
    ):
        assert (await client.get(f"{url}/topics")).status_code == 200
        response = await client.get(f"{url}/topics", headers={"X-Forwarded-For": "192.0.2.1"})
    assert response.status_code == (200 if is_allowed else 403)
    assert ("REDBROKER_HTTP_ALLOW_ANONYMOUS=true" in response.text) is not is_allowed


@pytest.mark.parametrize(("own_port", "checked"), [("console", None), ("dev", True)])
async def test_a_console_that_checks_no_right_changes_nothing(valkey: Valkey, own_port: str, checked: Any) -> None:
    async with worker(valkey, own_port=own_port, listeners=[LOCAL], acls=checked) as (server, url):
        assert await attempts(server, url) == set()


LINKS_TO_FORMS = {
    "/access/acls": ["/access/acls/remove"],
    "/access/quotas": ["/access/quota?"],
    "/access": ["/access/user?", "/access/user/delete"],
    "/transactions": ["/transaction?", "/transaction/abort"],
}
"""Lists, and the beginnings of the links that lead from each to a form that removes something."""


def store_hostile_name(site: Site) -> str:
    """Give a name a password, an ACL, a quota and an open transaction. Return it."""
    name = "user:" + HOSTILE  # Kafka's requests accept names that the forms do not
    tables = {
        "users": {make_user_field(Mechanism.SCRAM_SHA_256, name): min(TABLES["users"].values())},
        "acls": acl(f"User:{name}", "read", group=name),
        "quotas": pack_quotas({(QuotaEntity(name, name), PRODUCER_BYTES): 5.0}),
    }

    async def begin(connection: Connection) -> None:
        producer = TransactionalProducer(connection.engine, name)
        await producer.begin(900_000)
        await producer.write(await connection.engine.topics.create("orders", 1))

    store(site, **tables)
    site.run(begin)
    return name


def test_hostile_names_are_escaped_and_their_forms_work(valkey: Valkey) -> None:
    with with_acls(valkey) as site:
        name = store_hostile_name(site)
        person = Person(site)
        for path, beginnings in LINKS_TO_FORMS.items():
            markup = person.get(path).text
            check_markup(markup, path)
            for beginning in beginnings:
                link = next(link for link in Page(markup).links.values() if link.startswith(beginning))
                markup = person.get(link).text
                check_markup(markup, link)
            form = next(form for form in Page(markup).forms if form.attributes.get("method") == "post")
            number = form.values.get("number") or ""
            response = person.post(form.attributes["action"], read="on", remove="", confirm=name, number=number)
            assert response.status_code == 303, path
        left = store(site)
        assert not (left.users or left.acls or left.quotas)


@pytest.mark.long
def test_hostile_names_stay_text_and_their_forms_work_on_a_phone(valkey: Valkey, chromium: Any) -> None:
    with with_acls(valkey) as site, chromium.new_page(viewport=PHONE, extra_http_headers=Person(site).headers) as tab:
        name = store_hostile_name(site)
        person = Person(site)
        for path, links in LINKS_TO_FORMS.items():
            shown = path
            for link in [*links, ""]:
                assert tab.goto(site.url + shown).status == 200, shown
                tab.evaluate(OPEN_ALL)
                seen = tab.evaluate(CHECK.replace("%d", str(7919 * 7907)))
                assert seen == {"hostile": 0, "computed": False, "titles": 1, "usable": True, "open": []}, shown
                assert tab.evaluate(OUT_OF_SIGHT) == [], shown
                if link:
                    shown = tab.get_attribute(f'main a[href^="{link}"]', "href")
            action = tab.get_attribute("form[method=post]", "action")
            number = tab.evaluate("document.querySelector('[name=number]')?.value ?? ''")
            assert person.post(action, read="on", remove="", confirm=name, number=number).status_code == 303, action
        left = store(site)
        assert not (left.users or left.acls or left.quotas)


def test_only_a_change_that_may_be_stored_is_in_the_audit_log(
    valkey: Valkey, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    errors = [KafkaError(ErrorCode.REQUEST_TIMED_OUT, "no reply"), KafkaError(ErrorCode.POLICY_VIOLATION, "too many")]

    async def fail(*_: Any, **__: Any) -> None:
        raise errors.pop()

    monkeypatch.setattr(Security, "change", fail)
    with with_acls(valkey) as site:
        assert [Person(site).post("/access/quotas", **FORM).status_code for _ in range(2)] == [400, 503]
    assert [(line["change"], line["error"]) for line in audit_lines(caplog)] == [("set quota to 1", "no reply")]
