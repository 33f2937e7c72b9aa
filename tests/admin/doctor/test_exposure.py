"""`redbroker doctor` warns of settings of a worker that let others in."""

from datetime import timedelta
from pathlib import Path

import orjson
import pytest

from examples.processes import Process
from redbroker.admin.doctor import exposure
from redbroker.admin.doctor.exposure import check_settings, check_workers
from redbroker.broker.shared_settings import hash_shared_settings
from redbroker.engine.metadata.rendezvous import Worker
from redbroker.security.listeners import load_checked_listeners
from redbroker.settings.config import Settings
from tests.support.certificates import Authority
from tests.support.command import command
from tests.support.servers import Server


def sentences(**settings: object) -> list[str]:
    return [finding.sentence for finding in check_settings(Settings(**settings))]


def test_listeners_that_other_machines_can_use_need_a_login_and_encryption(tmp_path: Path) -> None:
    issued = Authority(tmp_path).issue("worker", "kafka.example.com")
    files = {"tls_cert_file": issued.cert, "tls_key_file": issued.key}
    issued.cert.chmod(0o600)
    assert sentences() == sentences(listeners="a=plaintext://127.0.0.1:1 b=plaintext://[::1]:2") == []
    [rejected] = check_settings(Settings(host="0.0.0.0"))
    assert rejected.loses == "a worker with these settings does not start"
    files["allow_anonymous"] = True
    anonymous, plain = sentences(host="0.0.0.0", allow_anonymous=True)
    assert "clients need no login" in anonymous and "not encrypted" in plain
    assert sentences(listeners="a=sasl_plaintext://:1") == [plain]
    place = "://:1,advertise=kafka.example.com:1"
    assert sentences(listeners=f"a=sasl_ssl{place}", **files) == []
    assert sentences(listeners=f"a=ssl{place}", **files) == [anonymous.replace("0.0.0.0", "")]
    assert sentences(listeners=f"a=ssl{place},client_auth=required", tls_client_ca_file=issued.cert, **files) == []


def test_logins_without_acls_are_reported() -> None:
    login = {"listeners": "a=sasl_plaintext://127.0.0.1:1"}
    assert sentences(**login) == []
    assert sentences(**login, acls=False) == ["clients log in, but acls is false"]
    for settings in (login, {"acls": True}):
        [finding] = check_settings(Settings(**settings, allow_everyone_if_no_acl_found=True))  # type: ignore[arg-type]
        assert finding.sentence == "allow_everyone_if_no_acl_found is true"
        assert "delete all topics and groups without ACLs" in finding.loses
    assert sentences(allow_everyone_if_no_acl_found=True) == [], "without ACLs, the setting has no effect"


@pytest.mark.parametrize("name", ["storage_password_file", "storage_tls_key_file", "tls_key_file", "http_tokens_file"])
def test_files_with_secrets_that_everyone_can_read_are_reported(tmp_path: Path, name: str) -> None:
    file = tmp_path / "secret"
    assert sentences(**{name: file}) == [], "a missing file is reported by the worker"
    file.touch(0o640)
    assert sentences(**{name: file}) == []
    file.chmod(0o644)
    [finding] = check_settings(Settings(**{name: file}))
    assert (finding.server, finding.sentence) == (name, "every user of this machine can read the file")


def test_certificates_that_end_soon_or_lack_the_advertised_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    issued = Authority(tmp_path).issue("worker", "kafka.example.com")
    issued.cert.chmod(0o600)
    settings = {"tls_cert_file": issued.cert, "listeners": "a=ssl://127.0.0.1:1,advertise=other.example.com:1"}
    assert sentences(**settings) == ["the certificate is not valid for other.example.com"]
    monkeypatch.setattr(exposure, "RENEWED_BEFORE", timedelta(days=365_000 * 2))
    assert any("the certificate ends on" in each for each in sentences(**settings))


def test_doctor_shows_them(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REDBROKER_HOST", "0.0.0.0")
    monkeypatch.setenv("REDBROKER_ALLOW_ANONYMOUS", "true")
    result = command("doctor", "--storage", valkey.url)
    assert "listener kafka: clients need no login" in result.out


def test_workers_with_other_settings_are_named() -> None:
    def worker(node: int, users: str, **others: str) -> Worker:
        settings = Settings(super_users=users, **others)
        return Worker(
            node, "w", node, settings=tuple(hash_shared_settings(settings, load_checked_listeners(settings)).items())
        )

    assert list(check_workers([worker(1, "alice"), worker(2, "alice")])) == []
    [differs] = check_workers([worker(1, "alice"), worker(2, "alice"), worker(3, "alice;bob")])
    assert (differs.server, differs.sentence) == ("w:3", "super_users is not the same as in the other workers")
    protected = worker(4, "alice", listeners="public=sasl_plaintext://:9094")
    [differs] = check_workers([protected, protected, worker(1, "alice")])
    assert (differs.server, differs.sentence) == ("w:1", "acls is not the same as in the other workers")


def test_a_worker_registers_its_settings(valkey: Server) -> None:
    worker = Process("worker", "--storage", valkey.url, "--port", "0")
    try:
        [stored] = valkey.command("HVALS", "rb:{meta}:workers")
        cluster_id = valkey.command("GET", "rb:{meta}:cluster").decode()
        expected = {**hash_shared_settings(Settings(), load_checked_listeners(Settings())), "cluster id": cluster_id}
        assert orjson.loads(stored)["settings"] == expected
    finally:
        worker.stop()
