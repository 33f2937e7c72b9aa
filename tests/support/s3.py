"""A real S3 server for tests: SeaweedFS, on 127.0.0.1. `.ci/programs` installs it."""

import hashlib
import hmac
import itertools
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from urllib.request import Request, urlopen

from tests.support.servers import free_port

START_S = 60.0
BUCKET = "records"


class S3Server:
    """One server with the bucket `records`. Use it in a `with` statement.

    `url` is the value for `tier_url`, and `environment` has the address and the credentials. `flush` changes `url` to a
    new, empty folder.
    """

    def __init__(self) -> None:
        self.port = free_port()
        self._folders = itertools.count()
        self.flush()
        self.environment = {
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{self.port}",
            "AWS_ACCESS_KEY_ID": "tester",
            "AWS_SECRET_ACCESS_KEY": "secret-of-tester",
            "AWS_REGION": "us-east-1",
        }
        self.folder = Path(tempfile.mkdtemp(prefix="rb-s3-"))
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> S3Server:
        self.start()
        return self

    def flush(self) -> None:
        self.url = f"s3://{BUCKET}/{next(self._folders)}"

    def keep_versions(self) -> None:
        """Let the bucket keep old versions of objects."""
        self._put_bucket("versioning=", b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>")

    def _put_bucket(self, query: str = "", body: bytes = b"") -> None:
        """Create the bucket, or with a query, configure it. No package here can, so the request is signed by hand."""
        now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        host = f"127.0.0.1:{self.port}"
        headers = {"host": host, "x-amz-content-sha256": hashlib.sha256(body).hexdigest(), "x-amz-date": now}
        scope = f"{now[:8]}/{self.environment['AWS_REGION']}/s3/aws4_request"
        names = ";".join(headers)
        lines = "".join(f"{name}:{value}\n" for name, value in headers.items())
        request = f"PUT\n/{BUCKET}\n{query}\n{lines}\n{names}\n{headers['x-amz-content-sha256']}"
        digest = hashlib.sha256(request.encode()).hexdigest()
        key = f"AWS4{self.environment['AWS_SECRET_ACCESS_KEY']}".encode()
        for part in (*scope.split("/"), f"AWS4-HMAC-SHA256\n{now}\n{scope}\n{digest}"):
            key = hmac.digest(key, part.encode(), "sha256")
        credential = f"{self.environment['AWS_ACCESS_KEY_ID']}/{scope}"
        headers["Authorization"] = (
            f"AWS4-HMAC-SHA256 Credential={credential},SignedHeaders={names},Signature={key.hex()}"
        )
        url = f"http://{host}/{BUCKET}?{query}"
        urlopen(Request(url, data=body, headers=headers, method="PUT"), timeout=10).close()

    def start(self) -> None:
        """Start the process and return when an object can be written."""
        binary = shutil.which("weed", path=Path(sys.executable).parent) or shutil.which("weed")
        if binary is None:
            from tests.support.tools import missing  # only here: the benchmarks run without pytest

            shutil.rmtree(self.folder)
            missing("SeaweedFS (.ci/programs)")
        ports = {name: free_port() for name in ("admin", "filer", "master", "volume")}
        options = {
            "dir": self.folder,
            "ip": "127.0.0.1",
            "ip.bind": "127.0.0.1",
            "s3.port": self.port,
            "s3.port.iceberg": 0,
            "master.telemetry": "false",
            "admin.ui": "false",
            "webdav": "false",
            **{f"{name}.port": port for name, port in ports.items()},
        }
        with (self.folder / "log").open("wb") as log:
            self._process = subprocess.Popen(
                [binary, "mini", *(f"-{name}={value}" for name, value in options.items())],
                cwd=self.folder,
                env=os.environ | self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        try:
            self._wait()
        except BaseException:
            self.__exit__()
            raise

    def _wait(self) -> None:
        from obstore.exceptions import BaseError  # only here: a process that has used it cannot fork
        from obstore.store import S3Store

        assert self._process is not None
        store = S3Store(
            BUCKET,
            endpoint=self.environment["AWS_ENDPOINT_URL"],
            access_key_id=self.environment["AWS_ACCESS_KEY_ID"],
            secret_access_key=self.environment["AWS_SECRET_ACCESS_KEY"],
            client_options={"allow_http": True, "timeout": "2s"},
            retry_config={"max_retries": 0},
        )
        deadline = time.monotonic() + START_S
        has_bucket = False
        while True:
            try:
                if not has_bucket:
                    self._put_bucket()
                    has_bucket = True
                store.put("started", b"1")
                store.put("started", b"2")  # after its first write, SeaweedFS 4.18 accepts none for 15 seconds
                return
            except BaseError, OSError:
                if self._process.poll() is not None or time.monotonic() > deadline:
                    log = (self.folder / "log").read_text()[-2000:]
                    raise RuntimeError(f"the S3 server did not start:\n{log}") from None
            time.sleep(0.1)

    def __exit__(self, *_: object) -> None:
        if self._process is not None:
            self._process.kill()  # it stops slowly otherwise
            self._process.wait()
        shutil.rmtree(self.folder, ignore_errors=True)
