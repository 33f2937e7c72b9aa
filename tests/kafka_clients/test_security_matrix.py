"""Every Kafka client with every way to log in, at two workers and at Apache Kafka.

`make test-kafka-clients` runs these tests.

At Apache Kafka, they check the expectations: the same logins must work, and the same ones must fail.
"""

import itertools
import re
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka.admin import (
    AclBinding,
    AclOperation,
    AclPermissionType,
    AdminClient,
    ResourcePatternType,
    ResourceType,
)

from tests.support import apache_kafka
from tests.support.apache_kafka import ApacheKafka
from tests.support.certificates import Authority
from tests.support.command import command
from tests.support.secure_clients import CLIENTS, exchange, java_properties, librdkafka, need_client
from tests.support.secure_servers import SecureServers
from tests.support.secure_workers import secure_workers
from tests.support.servers import Server
from tests.support.tokens import Issuer

pytestmark = [pytest.mark.matrix, pytest.mark.timeout(300)]

MECHANISMS = ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", "OAUTHBEARER")
LOGINS = [("ssl", ""), ("mutual", ""), *itertools.product(("sasl_plaintext", "sasl_ssl"), MECHANISMS)]
"""Listeners and mechanisms. Each client can use all of them, with these exceptions:"""
UNSUPPORTED = {
    ("workers", "kcat"): {"OAUTHBEARER"},  # its librdkafka 2.0 cannot sign tokens, nor get them from a URL
    ("apache-kafka", "kcat"): {"OAUTHBEARER", "SCRAM-SHA-256", "SCRAM-SHA-512"},  # Kafka 4 rejects its nonce
}

LOGIN = r"The login failed\. Check the mechanism, the user name, and the password or token\."
REJECTED: dict[str, tuple[str, str, dict[str, Any], str]] = {
    "wrong password, PLAIN": ("sasl_ssl", "PLAIN", {"password": "wrong"}, LOGIN),
    "wrong password, SCRAM": ("sasl_ssl", "SCRAM-SHA-512", {"password": "wrong"}, LOGIN),
    "unknown user, PLAIN": ("sasl_ssl", "PLAIN", {"user": "eve"}, LOGIN),
    "unknown user, SCRAM": ("sasl_ssl", "SCRAM-SHA-512", {"user": "eve"}, LOGIN),
    "expired token": ("sasl_ssl", "OAUTHBEARER", {"token_lifetime_s": -100}, LOGIN),
    "token for another service": ("sasl_ssl", "OAUTHBEARER", {"token_aud": "another"}, LOGIN),
    "unknown authority of the server": (
        *("ssl", "", {"ca": lambda own, foreign: foreign.ca}),
        "certificate verify failed|verify the first certificate|valid certification path|trust anchors",
    ),
    "no certificate": ("mutual", "", {"certificate": None}, "certificate.required"),
    "expired certificate": (
        *("mutual", "", {"certificate": lambda own, foreign: own.issue("late", expired=True)}),
        "certificate.expired",
    ),
    "certificate of an unknown authority": (
        *("mutual", "", {"certificate": lambda own, foreign: foreign.issue("alice")}),
        "unknown.ca",
    ),
    "no TLS": ("ssl", "", {"ca": None}, ""),
    "needless TLS": ("sasl_plaintext", "PLAIN", {"ca": lambda own, foreign: own.ca}, ""),
    "no login": ("sasl_ssl", "", {}, ""),
    "needless login": ("ssl", "PLAIN", {}, "SASL"),
}
"""Logins that fail: the listener, the mechanism, what is wrong, and what each client reports at a worker."""
SILENT = {("aiokafka", reason): "closed" for reason in ("certificate.required", "certificate.expired", "unknown.ca")}
"""Clients that do not report why the server has ended the TLS connection."""


@pytest.fixture(scope="module")
def foreign(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    """An authority that the servers do not trust."""
    return Authority(tmp_path_factory.mktemp("foreign"))


@pytest.fixture(scope="module")
def issuer() -> Iterator[Issuer]:
    """An identity provider."""
    with Issuer() as issuer:
        yield issuer


@pytest.fixture(scope="module", params=["workers", "apache-kafka"])
def servers(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, issuer: Issuer
) -> Iterator[SecureServers]:
    """Two workers with one Valkey, or Apache Kafka."""
    authority = Authority(tmp_path_factory.mktemp("certificates"))
    if request.param == "workers":
        with Server() as storage, secure_workers(storage.unix_url, authority, issuer) as workers:
            yield workers
    else:
        with ApacheKafka(request.getfixturevalue("jars"), authority, issuer) as server:
            yield server


@pytest.fixture(params=CLIENTS)
def client(request: pytest.FixtureRequest) -> str:
    """The name of a client that can run on this machine."""
    name = str(request.param)
    need_client(name)
    return name


def name_of(servers: SecureServers) -> str:
    return "apache-kafka" if isinstance(servers, ApacheKafka) else "workers"


def list_logins(*, is_supported: bool) -> list[tuple[str, str, str]]:
    """Return the clients, listeners and mechanisms with which a login at a worker succeeds, or the others."""
    return [
        (client, listener, mechanism)
        for client, (listener, mechanism) in itertools.product(CLIENTS, LOGINS)
        if (mechanism not in UNSUPPORTED.get(("workers", client), ())) == is_supported
    ]


@pytest.mark.parametrize(("client", "listener", "mechanism"), list_logins(is_supported=False), indirect=["client"])
def test_a_client_reports_a_mechanism_that_it_lacks(
    servers: SecureServers, client: str, listener: str, mechanism: str, topic: str
) -> None:
    assert exchange(client, servers.login(listener, mechanism), topic) != ""


@pytest.mark.parametrize(("client", "listener", "mechanism"), list_logins(is_supported=True), indirect=["client"])
def test_a_client_logs_in_writes_and_reads(
    servers: SecureServers, client: str, listener: str, mechanism: str, topic: str
) -> None:
    reported = exchange(client, servers.login(listener, mechanism), topic)
    unsupported = mechanism in UNSUPPORTED.get((name_of(servers), client), ())
    assert (reported != "") is unsupported, reported


@pytest.mark.parametrize("case", REJECTED)
def test_a_client_reports_why_it_cannot_log_in(
    servers: SecureServers, foreign: Authority, client: str, case: str, topic: str
) -> None:
    listener, mechanism, options, reason = REJECTED[case]
    given = {name: value(servers.authority, foreign) if callable(value) else value for name, value in options.items()}
    reported = exchange(client, servers.login(listener, mechanism, **given), topic)
    assert reported
    if name_of(servers) == "workers" and mechanism not in UNSUPPORTED.get(("workers", client), ()):
        assert re.search(SILENT.get((client, reason), reason), reported, re.IGNORECASE), reported


@pytest.mark.parametrize(
    ("clients", "lifetime_ms", "seconds"),
    [(("confluent-kafka", "aiokafka", "kafka-python", "java"), 3_000, 12), (("kafkajs",), 13_000, 30)],
)
def test_clients_renew_their_logins_under_load(
    tmp_path: Path, issuer: Issuer, clients: tuple[str, ...], lifetime_ms: int, seconds: int
) -> None:
    """kafkajs renews a login ten seconds before its end. kcat cannot renew it."""
    for client in clients:
        need_client(client)
    with (
        Server() as storage,
        secure_workers(
            storage.unix_url, Authority(tmp_path), issuer, connections_max_reauth_ms=str(lifetime_ms)
        ) as workers,
        ThreadPoolExecutor() as threads,
    ):
        running = {
            (client, mechanism): threads.submit(
                exchange, client, workers.login("sasl_ssl", mechanism), f"{client}-{mechanism}", seconds
            )
            for client in clients
            for mechanism in ("SCRAM-SHA-512", "OAUTHBEARER")
        }
        assert {key: future.result() for key, future in running.items()} == dict.fromkeys(running, "")


def test_a_consumer_reports_that_it_has_lost_its_right(servers: SecureServers, client: str, topic: str) -> None:
    admin = AdminClient(librdkafka(servers.login("sasl_ssl", "PLAIN", "admin")))

    def change(operation: AclOperation, permission: AclPermissionType) -> None:
        acl = AclBinding(
            ResourceType.TOPIC, topic, ResourcePatternType.LITERAL, "User:alice", "*", operation, permission
        )
        admin.create_acls([acl])[acl].result(10)

    change(AclOperation.ALL, AclPermissionType.ALLOW)
    with ThreadPoolExecutor() as threads:
        running = threads.submit(exchange, client, servers.login("sasl_ssl", "PLAIN"), topic, 10)
        time.sleep(7)  # Java needs some seconds to start
        assert not running.done(), running.result()
        change(AclOperation.READ, AclPermissionType.DENY)
        reported = running.result()
    assert re.search("Topic.?authorization", reported, re.IGNORECASE), reported


def test_producers_and_consumers_need_no_other_permissions(tmp_path: Path, issuer: Issuer) -> None:
    """The permissions that `redbroker acl add` gives them are enough for every client."""
    closed = {"allow_everyone_if_no_acl_found": "false"}
    with (
        Server() as storage,
        secure_workers(storage.unix_url, Authority(tmp_path), issuer, **closed) as workers,
    ):
        for client in CLIENTS:
            need_client(client)
            words = ("--producer", "--consumer", "--topic", client, "--group", "*", "--storage", storage.unix_url)
            assert command("acl", "add", "bob", *words).code == 0
            assert exchange(client, workers.login("sasl_ssl", "SCRAM-SHA-512", "bob"), client) == ""


TOOLS = {
    "AclCommand": [
        "--add --allow-principal User:bob --operation Read --topic orders",
        "--add --allow-principal User:bob --producer --topic orders --resource-pattern-type prefixed",
        "--list",
        "--list --principal User:bob --topic orders-1 --resource-pattern-type match",
        "--remove --force --topic orders",
    ],
    "ConfigCommand": [
        "--alter --entity-type users --entity-name dora --add-config SCRAM-SHA-256=[iterations=8192,password=x]",
        "--alter --entity-type users --entity-name dora --delete-config SCRAM-SHA-512",
        "--alter --entity-type users --entity-name bob --add-config producer_byte_rate=1000000",
        "--alter --entity-type clients --entity-default --add-config consumer_byte_rate=2000000",
        "--describe --entity-type users",
        "--describe --entity-type clients",
        "--alter --entity-type users --entity-name dora --delete-config SCRAM-SHA-256",
    ],
}


@pytest.mark.long
def test_the_tools_of_apache_kafka_print_the_same(jars: Path, tmp_path: Path, issuer: Issuer) -> None:
    authority = Authority(tmp_path)

    def printed(servers: SecureServers) -> list[tuple[str, int, list[str]]]:
        login = servers.login("sasl_ssl", "SCRAM-SHA-512", "admin")
        config = tmp_path / "client.properties"
        config.write_text(java_properties(login))
        results = []
        for name, lines in TOOLS.items():
            for line in lines:
                words = ("--bootstrap-server", login.address, "--command-config", str(config), *line.split())
                done = apache_kafka.tool(jars, f"org.apache.kafka.tools.{name}", *words)
                results.append((line, done.returncode, sorted(re.split(r"\n|, | are ", done.stdout))))
        return results

    with ApacheKafka(jars, authority, issuer) as server:
        expected = printed(server)
    with Server() as storage, secure_workers(storage.unix_url, authority, issuer) as workers:
        assert printed(workers) == expected
