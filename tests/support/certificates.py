"""Certificates for tests: an authority, and the certificates that it signs, as PEM files in one folder.

authority = Authority(tmp_path)
server = authority.issue("server", "127.0.0.1", "localhost")
alice = authority.issue("alice")  # the principal is User:CN=alice,OU=clients,O=RedBroker

The file names come from the first argument. A second call with the same name replaces the files.
"""

from datetime import datetime
from pathlib import Path
from typing import NamedTuple

import trustme
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)

ORGANIZATION = {"organization_name": "RedBroker", "organization_unit_name": "clients"}


class Certificate(NamedTuple):
    """The files of one certificate. Java clients need the key and the certificate in one file: `both`."""

    cert: Path
    key: Path
    both: Path


class Authority:
    """A certificate authority. Clients and workers trust it through the file `ca`."""

    def __init__(self, folder: Path, name: str = "ca") -> None:
        self.folder = folder
        self.ca = folder / f"{name}.pem"
        self._signer = trustme.CA(organization_name="RedBroker", organization_unit_name=name)
        self._signer.cert_pem.write_to_path(self.ca)

    def issue(self, common_name: str, *hosts: str, expired: bool = False) -> Certificate:
        """Sign a certificate for `hosts`: names and addresses. A client certificate needs none."""
        names = hosts or ("client@example.org",)
        signed = self._signer.issue_cert(
            *names, common_name=common_name, not_after=datetime(2001, 1, 1) if expired else None, **ORGANIZATION
        )
        # Java reads only keys in this format.
        key = load_pem_private_key(signed.private_key_pem.bytes(), None).private_bytes(
            Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()
        )
        chain = b"".join(one.bytes() for one in signed.cert_chain_pems)
        files = Certificate(*(self.folder / f"{common_name}{end}" for end in (".crt", ".key", ".pem")))
        for path, content in zip(files, (chain, key, key + chain), strict=True):
            path.touch(0o600)
            path.write_bytes(content)
        return files
