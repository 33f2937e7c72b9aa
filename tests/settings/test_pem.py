"""Mistakes in the PEM files for connections to Redis and of voters."""

import ssl
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization as pem

from redbroker.settings.config import SettingsError
from redbroker.settings.pem import create_client_context, load_certificate_and_key, read_certificates
from tests.support.certificates import Authority


def test_a_wrong_ca_file_names_its_setting(tmp_path: Path) -> None:
    (wrong := tmp_path / "wrong").write_text("no certificate")
    with pytest.raises(SettingsError, match=r"storage_tls_ca_file: .*none cannot be read"):
        create_client_context("storage_tls_ca_file", tmp_path / "none")
    with pytest.raises(SettingsError, match="storage_tls_ca_file cannot be used"):
        create_client_context("storage_tls_ca_file", wrong)


@pytest.mark.slow
def test_mistakes_name_the_setting_and_the_cause(tmp_path: Path) -> None:
    """OpenSSL would ask for the passphrase, and a worker would wait for it."""
    authority = Authority(tmp_path)
    files = {}
    own = authority.issue("client")
    other = authority.issue("other")
    key = pem.load_pem_private_key(own.key.read_bytes(), None)
    secret = pem.BestAvailableEncryption(b"secret")
    for name, content in {
        "new": key.private_bytes(pem.Encoding.PEM, pem.PrivateFormat.PKCS8, secret),
        "old": key.private_bytes(pem.Encoding.PEM, pem.PrivateFormat.TraditionalOpenSSL, secret),
        "mark": b"\xef\xbb\xbf" + own.both.read_bytes().replace(b"\n", b"\r\n"),
        "utf16": own.both.read_text().encode("utf-16"),
        "utf16le": own.both.read_text().encode("utf-16-le"),
    }.items():
        files[name] = tmp_path / name
        files[name].write_bytes(content)
    unusable = "storage_tls_cert_file or storage_tls_key_file cannot be used: "
    for cert, key_file, sentence in (
        (own.cert, files["new"], unusable + ".*which is not encrypted"),
        (own.cert, files["old"], unusable + ".*which is not encrypted"),
        (own.cert, None, unusable),
        (own.cert, tmp_path / "none", "storage_tls_key_file: .*none cannot be read: No such file"),
        (own.cert, other.key, unusable + ".*KEY_VALUES_MISMATCH"),
        (own.key, own.key, unusable),
        (files["utf16"], None, "storage_tls_cert_file: .*utf16 is not UTF-8; fix: save it as"),
        (own.cert, files["utf16le"], "storage_tls_key_file: .*utf16le is not UTF-8"),
        (own.cert, Path(own.key.read_text()), "storage_tls_key_file: the file cannot be read"),
        (Path(own.both.read_text()), None, "storage_tls_cert_file: the file cannot be read"),
    ):
        with pytest.raises(SettingsError, match=sentence) as raised:
            load_certificate_and_key(ssl.create_default_context(), "storage_", cert, key_file)
        assert "BEGIN" not in str(raised.value)
    load_certificate_and_key(ssl.create_default_context(), "storage_", files["mark"], None)
    assert read_certificates("tls_cert_file", files["mark"])
    create_client_context("storage_tls_ca_file", files["mark"])
