"""Mistakes in the PEM files for connections to Redis and of voters."""

import ssl
import sys
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization as pem

from redbroker.settings.config import SettingsError
from redbroker.settings.pem import check_key, create_client_context, load_certificate_and_key, read_certificates
from tests.support.certificates import Authority


def test_without_cryptography_a_mistake_names_its_setting(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "cryptography.x509", None)
    (wrong := tmp_path / "wrong").write_text("no certificate")
    with pytest.raises(SettingsError, match=r"storage_tls_ca_file: .*none cannot be read"):
        create_client_context("storage_tls_ca_file", tmp_path / "none")
    with pytest.raises(SettingsError, match="storage_tls_ca_file cannot be used"):
        create_client_context("storage_tls_ca_file", wrong)
    with pytest.raises(SettingsError, match="storage_tls_cert_file or storage_tls_key_file cannot be used"):
        load_certificate_and_key(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), "storage_", wrong, None)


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
        "mark": b"\xef\xbb\xbf" + own.both.read_bytes(),
        "utf16": own.both.read_text().encode("utf-16"),
    }.items():
        files[name] = tmp_path / name
        files[name].write_bytes(content)
    for cert, key_file, sentence in (
        (own.cert, files["new"], "storage_tls_key_file: the private key in .*new is encrypted; fix: decrypt it"),
        (own.cert, files["old"], "storage_tls_key_file: the private key in .*old is encrypted; fix: decrypt it"),
        (own.cert, None, "has no valid private key in PEM format; fix: name its file with storage_tls_key_file"),
        (own.cert, tmp_path / "none", "storage_tls_key_file: .*none cannot be read: No such file"),
        (own.cert, other.key, "does not belong to the certificate in storage_tls_cert_file"),
        (own.key, own.key, "storage_tls_cert_file: .* has no valid certificate"),
        (files["utf16"], None, "storage_tls_cert_file: .*utf16 is UTF-16, which TLS cannot read; fix: save it as"),
        (own.cert, files["utf16"], "storage_tls_key_file: .*utf16 is UTF-16"),
        (own.cert, Path(own.key.read_text()), "storage_tls_key_file has the content of a file; fix: "),
    ):
        with pytest.raises(SettingsError, match=sentence):
            load_certificate_and_key(ssl.create_default_context(), "storage_", cert, key_file)
    load_certificate_and_key(ssl.create_default_context(), "storage_", files["mark"], None)
    check_key(read_certificates("tls_cert_file", files["mark"])[0], files["mark"], "tls_cert_file")
    create_client_context("storage_tls_ca_file", files["mark"])
    with pytest.raises(SettingsError, match=r"storage_tls_ca_file: .*client.key has no valid certificate"):
        create_client_context("storage_tls_ca_file", own.key)
