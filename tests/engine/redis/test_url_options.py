"""A URL of redis-py, valkey-py or Celery means what it means there. These libraries are the referees."""

import inspect
import logging
import os
import re
import ssl
from pathlib import Path
from typing import Any
from urllib.parse import quote

import kombu
import pytest
import redis.connection
from cryptography.hazmat.primitives import serialization as pem
from valkey._parsers.url_parser import parse_url

from redbroker.broker.requests.config_resources import format_log_dir
from redbroker.engine.redis.exposure import check_encryption
from redbroker.engine.redis.target import Target, parse_target
from redbroker.engine.redis.url_options import KNOWN_OPTIONS, log_once
from redbroker.engine.storage import Address, StorageError
from redbroker.engine.storage_url import format_storage_name
from redbroker.settings.config import Settings
from tests.support.certificates import Authority
from tests.support.clusters import TlsServer
from tests.support.storages import opened

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def logged(caplog: pytest.LogCaptureFixture) -> None:
    log_once.cache_clear()
    caplog.set_level(logging.INFO, "redbroker")


@pytest.fixture(autouse=True)
def few_certificates(monkeypatch: pytest.MonkeyPatch) -> None:
    """For each URL with TLS, OpenSSL would read all CA certificates of the system."""
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)


def target(url: str, **settings: Any) -> Target:
    return parse_target(Settings(storage_url=url, **settings))


def ours(url: str) -> tuple[object, ...]:
    found = target(url)
    return *found.seeds[0], found.access.username, found.access.password, found.access.database, bool(found.access.tls)


def theirs(words: dict[str, Any]) -> tuple[object, ...]:
    place = (words["path"], 0) if "path" in words else (words.get("host", "localhost"), words.get("port", 6379))
    tls = "SSL" in str(words.get("connection_class"))
    return *place, words.get("username") or "", words.get("password") or "", words.get("db", 0), tls


@pytest.mark.parametrize(
    "url",
    [
        "redis://",
        "redis:///2",
        "redis://:p@:7000/1",
        "REDIS://h/",
        "redis://[::1]:1?db=3",
        "redis://u:p%2F%23%3F%40@h",
        "redis://h?username=u&password=a%26b+c@d/e",
        "redis://u:p@h?username=v&password=q",
        "redis://h?db=&password=",
        "rediss://:p@h:1?ssl_cert_reqs=none",
        "redis://h/1?socket_timeout=0.5&protocol=3&decode_responses=True",
        "unix:///run/user@1/a%20b.sock?db=2&password=p",
        "unix://u:p@/s",
        "valkey://u:p@h/4",
        "valkeys://h",
        "unix:/s",
    ],
)
def test_as_in_redis_py_and_valkey_py(url: str) -> None:
    is_valkey = url.startswith(("valkey", "unix:/s"))
    assert ours(url) == theirs(parse_url(url, False) if is_valkey else redis.connection.parse_url(url))


@pytest.mark.parametrize(
    "url",
    [
        "redis+socket:///run/s",
        "redis+socket://:p@/run/s?virtual_host=3",
        "redis://:p@h:1//",
        "rediss://u:p@h/2?ssl_cert_reqs=CERT_NONE",
        "sentinel://:p@a:1/2;sentinel://:p@b:2/2?master_name=m",
        "sentinel://a:1?ssl_cert_reqs=none;sentinel://b:2?ssl_cert_reqs=none&master_name=m",
        "redis://a:1/3;redis://b:2",
    ],
)
def test_as_in_celery(url: str) -> None:
    connection = kombu.Connection(re.sub("[?&]master_name=m", "", url))  # there, it is a transport option
    kind = connection.transport.Channel
    channel = kind.__new__(kind)  # its constructor would connect
    channel.connection = connection.transport
    assert ours(url) == theirs(channel._connparams())
    others = [kombu.Connection(each) for each in connection.alt[1:]]
    assert target(url).seeds[1:] == tuple((each.hostname, each.port) for each in others)
    assert target(url).sentinel == ("m" if url.startswith("sentinel") else "")


def test_every_option_of_redis_py_is_known() -> None:
    for_tls = inspect.signature(redis.connection.SSLConnection.__init__).parameters.keys() - {"self", "kwargs"}
    assert {*redis.connection.URL_QUERY_ARGUMENT_PARSERS, *for_tls} - {*KNOWN_OPTIONS} == {"ssl_ocsp_context"}


@pytest.mark.parametrize(
    ("url", "level", "words"),
    [
        ("redis://h?socket_timeout=1&protocol=3", "INFO", "ignored: socket_timeout, protocol."),
        ("redis://h/1?db=2", "WARNING", "two databases"),
        ("redis://:6379", "WARNING", "localhost"),
        ("rediss://h?ssl_cert_reqs=CERT_NONE", "WARNING", "ssl_cert_reqs in storage_url weakens"),
        ("rediss://h?ssl_check_hostname=False", "WARNING", "ssl_check_hostname in storage_url weakens"),
        ("rediss://h?ssl_ciphers=ALL:%40SECLEVEL%3D0", "WARNING", "weakens"),
        ("rediss://h?ssl_validate_ocsp=1", "WARNING", "ssl_validate_ocsp in storage_url is ignored"),
    ],
)
def test_it_is_logged_once(url: str, level: str, words: str, caplog: pytest.LogCaptureFixture) -> None:
    target(url), target(url)
    [record] = caplog.records
    assert record.levelname == level and words in record.getMessage()


def test_stricter_tls_is_applied_without_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    options = "ssl_min_version=772&ssl_include_verify_flags=VERIFY_X509_STRICT&ssl_ciphers=ECDHE%2BAESGCM"
    tls = target(f"rediss://h?ssl_cert_reqs=optional&ssl_check_hostname=true&{options}").access.tls
    assert tls and not caplog.records
    context = tls.context()
    assert context.check_hostname and context.verify_mode == ssl.CERT_REQUIRED
    assert context.minimum_version == ssl.TLSVersion.TLSv1_3 and context.verify_flags & ssl.VERIFY_X509_STRICT


def test_doctor_names_the_option_that_weakens_tls() -> None:
    [note] = check_encryption(Address("h", 1), target("rediss://h?ssl_cert_reqs=none").access, Settings())
    assert "remove ssl_cert_reqs" in note.fix


@pytest.mark.parametrize(
    ("url", "words"),
    [
        ("redis://:hidden@h?sockt_timeout=1", "an unknown option; did you mean socket_timeout?"),
        ("redis://h?hidden", "an unknown option"),
        ("redis://h?key_prefix=hidden", "option key_prefix"),
        ("redis://h?password=a&hidden=b", "& as %26"),
        ("redis://h?password=hidden&sockt_timeout=1", "did you mean socket_timeout?"),
        ("redis://h?ssl_cert_reqs=none", "ssl_cert_reqs, but no TLS"),
        ("unix:///s?virtual_host=hidden", "virtual_host"),
        ("rediss://h?ssl_cert_reqs=hidden", "ssl_cert_reqs: write required or none"),
        ("rediss://h?ssl_cert_reqs=required&ssl_cert_reqs=none", "different values of ssl_cert_reqs"),
        ("rediss://h?ssl_min_version=hidden", "ssl_min_version"),
        ("rediss://h?ssl_ca_data=hidden", "ssl_ca_data"),
        ("rediss://h?ssl_ca_certs=/missing", "ssl_ca_certs"),
        ("rediss://h?ssl_keyfile=/b", "storage_tls_key_file"),
        ("sentinel://:hidden@a;sentinel://:hidden@b", "?master_name=NAME"),
        ("sentinel://a/1;sentinel://:hidden@b/1", "different logins"),
        ("redis://a;redis://b/1", "or databases"),
        ("redis://h?credential_provider=missing.Provider", "credential_provider cannot be used"),
    ],
)
def test_an_error_names_the_option(url: str, words: str) -> None:
    with pytest.raises(StorageError) as raised:
        target(url, storage_tls_key_file="/a")
    assert words in raised.value.message and "hidden" not in raised.value.message


@pytest.mark.parametrize("sign", [*"/#?@%&=;:, ", "?x=", "&x=", "://"])
def test_no_password_is_shown(sign: str, caplog: pytest.LogCaptureFixture) -> None:
    for form in (
        "valkeys://u:{}@h?protocol=3",
        "redis://h?password={}",
        "redis://h?password={}&typo=1",
        "rediss://h?ssl_password={}",
        "redis+socket://:{}@/s",
        "sentinel://:{0}@a;sentinel://:{0}@b?master_name=m",
    ):
        for password in (f"Zq7{sign}Zq7", quote(f"Zq7{sign}Zq7", safe="")):
            settings = Settings(storage_url=form.format(password))
            try:
                shown = repr(parse_target(settings)) + format_log_dir(settings)
            except StorageError as error:
                shown = str(error)
            assert "Zq7" not in shown + format_storage_name(settings.storage_url) + caplog.text, settings.storage_url


@pytest.mark.needs("redis-server", "openssl")
async def test_the_options_of_tls_with_a_server(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    own = authority.issue("server", "other.example")
    client = authority.issue("client")
    locked = tmp_path / "locked"
    key = pem.load_pem_private_key(client.key.read_bytes(), None)
    locked.write_bytes(key.private_bytes(pem.Encoding.PEM, pem.PrivateFormat.PKCS8, pem.BestAvailableEncryption(b"p")))
    with TlsServer() as server:
        assert isinstance(server, TlsServer)
        files = ("tls-cert-file", str(own.cert), "tls-key-file", str(own.key), "tls-ca-cert-file", str(authority.ca))
        server.command("CONFIG", "SET", *files, "tls-auth-clients", "yes")
        url = f"{server.tls_url}?ssl_certfile={client.cert}&ssl_keyfile={locked}&ssl_password=p&"
        trusted = f"ssl_ca_certs={authority.ca}"
        any_name = "ssl_check_hostname=false"
        data = f"ssl_ca_data={quote(authority.ca.read_text())}"
        for options in ("ssl_cert_reqs=none", f"{trusted}&{any_name}", f"{data}&{any_name}"):
            async with opened(url + options) as storage:
                assert await storage.call(b"k", "PING") == b"PONG"
        for options in (trusted, any_name):
            with pytest.raises(StorageError, match="certificate verify failed"):
                async with opened(url + options):
                    pass


@pytest.mark.parametrize("url", [":secret@h/?x=redis://h", "h:6380,password=secret://", "redis://:secret@h:²"])
def test_a_damaged_url_is_refused_without_its_password(url: str) -> None:
    with pytest.raises(StorageError) as refusal:
        parse_target(Settings().model_copy(update={"storage_url": url}))
    assert "secret" not in refusal.value.message + format_storage_name(url)
