"""The bucket: S3, Google Cloud Storage, Azure Blob Storage, or a folder.

    bucket = Bucket("s3://records/production")
    await bucket.check()
    await bucket.put("log/1", data)
    start = await bucket.get("log/1", 0, 4096)

Credentials come from the environment, or from the role of the machine or pod. `obstore` sends requests in its own
threads, so that they use almost no time of the event loop.

Each call ends within `TIMEOUT_S`. Its errors have the code KAFKA_STORAGE_ERROR. A `StorageError` means that the
credentials, the permissions or the URL must be changed. After other errors, the same call may succeed later.
"""

import asyncio
import importlib.util
import logging
import os
import re
import secrets
import shutil
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote, urlsplit

from redbroker.base.errors import ErrorCode, KafkaError, format_install_advice
from redbroker.base.secret import format_origin, hide_locals
from redbroker.base.types import split_into_chunks
from redbroker.engine.storage import StorageError

if TYPE_CHECKING:
    from obstore import ObjectMeta
    from obstore.store import ClientConfig, ObjectStore, RetryConfig

    from redbroker.wire.records import Buffer


log = logging.getLogger(__name__)

TIMEOUT_S = 30.0
"""Each call ends within this time, retries included. An upload of 32 MiB needs 9 Mbit/s."""
SILENCE_S = 10.0
"""A read is sent again if no byte arrives for this time. It is also the limit for opening a connection."""
RETRIES = 2
PAGE = 1000
"""The most objects in one page, and in one request that deletes."""

Page = list[tuple[str, int]]
"""Paths and sizes of objects."""

_CREDENTIALS = {
    "s3": "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
    "gs": "GOOGLE_SERVICE_ACCOUNT",
    "az": "AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY",
}
_ENDPOINT = re.compile(r"AWS_ENDPOINT|AZURE_(STORAGE_)?ENDPOINT")
_NO_BUCKET = re.compile(r"NoSuchBucket|ContainerNotFound|bucket does not exist", re.IGNORECASE)
_NO_CREDENTIALS = re.compile(r"//169\.254\.|//metadata\.")
_BAD_CERTIFICATE = re.compile(r"InvalidCertificate\((?:\s*Other\(\s*OtherError\()?\s*(\w+)")
_REFUSED = re.compile(r"status code: 4(?!04|08|16|29)\d\d|os error (1|13|20|30)\)")
"""Responses that repeating does not change: client errors, and files that may not be written."""


class MissingObject(KafkaError):
    """The bucket can be read, and does not have this object."""


class Bucket:
    """A folder of a bucket, by its URL. Paths are relative to it."""

    @hide_locals
    def __init__(self, url: str) -> None:
        """Check the URL. The first call opens the bucket: `obstore` does not work in a process that forks later."""
        parts = urlsplit(url)
        self.url = url.rstrip("/")
        self._scheme = parts.scheme
        self._folder = Path(unquote(parts.path)) if parts.scheme == "file" else None
        self._stores: tuple[ObjectStore, ObjectStore] | None = None
        self._ca_bundle_problem = ""
        # A secret key can contain a slash. Then its first part looks like a port.
        if re.search("[:@]", parts.netloc) or parts.query or parts.fragment:
            raise _build_url_error(
                "tier_url has more than a bucket and a folder. fix: put credentials into the environment"
            )
        if self._folder and (parts.netloc or len(self._folder.parts) < 2):
            raise _build_url_error("tier_url has no absolute path. fix: use three slashes, as in file:///mnt/records")
        if not self._folder and (parts.scheme not in _CREDENTIALS or not parts.netloc):
            raise _build_url_error(
                "tier_url is no bucket. fix: use s3://BUCKET/FOLDER, gs://…, az://… or file:///FOLDER"
            )
        if importlib.util.find_spec("obstore") is None:
            raise _build_url_error(f"tier_url needs the package obstore. fix: {format_install_advice('tier')}")

    async def check(self) -> bool:
        """Write, read, list and delete a small object. Return whether the bucket keeps old versions of objects.

        StorageError if credentials, bucket or permissions are wrong.
        """
        path = f"check/{secrets.token_hex(8)}"
        data = secrets.token_bytes(64)
        version = await self.put(path, data)
        read_back = await self.get(path, 0, len(data))
        listed_paths = await self.list_sizes("check")
        await self.delete([path])
        if read_back != data or path not in listed_paths:
            raise _build_setup_error(f"{self.url} does not return what was written to it. fix: use another tier_url")
        has_version = version not in (None, "null")
        # Google Cloud Storage gives each object a version, even if the bucket keeps no old ones.
        return has_version and self._scheme != "gs"

    async def put(self, path: str, data: Buffer) -> str | None:
        """Write an object durably. Return its version, or None if the bucket keeps no versions.

        The caller must not change `data` until this returns.
        """
        async with self._guard_call(path):
            _, store = self._open()
            put_result = await store.put_async(path, data, use_multipart=False)
            if self._folder:
                await asyncio.to_thread(_sync_to_disk, self._folder / path, self._folder)
            return put_result["version"]

    async def get(self, path: str, start: int, end: int) -> memoryview:
        """Return the bytes from `start` to `end` (exclusive), or fewer if the object ends before."""
        async with self._guard_call(path):
            store, _ = self._open()
            return memoryview(await store.get_range_async(path, start=start, end=end))

    async def delete(self, paths: Sequence[str]) -> None:
        """Delete objects. Missing ones are ignored."""
        for chunk in split_into_chunks(paths, PAGE):
            try:
                await self._delete(chunk)
            except MissingObject:  # only S3 ignores missing objects; elsewhere, delete the chunk one by one
                for path in chunk:
                    with suppress(MissingObject):
                        await self._delete([path])

    async def delete_folder(self, prefix: str) -> int:
        """Delete all objects in the folder `prefix` and below. Returns how many there were."""
        count = 0
        async for page in self.list(prefix):
            await self.delete([path for path, _ in page])
            count += len(page)
        if self._folder:
            async with self._guard_call(prefix):
                await asyncio.to_thread(shutil.rmtree, self._folder / prefix, ignore_errors=True)
        return count

    async def delete_unfinished(self, prefix: str) -> None:
        """Delete what killed uploads have left in the folder `prefix`. Only a local folder has such files."""
        if self._folder:
            async with self._guard_call(prefix):
                await asyncio.to_thread(_delete_all_unfinished, self._folder / prefix)

    async def _delete(self, paths: Sequence[str]) -> None:
        """Delete objects with one request. Raises MissingObject if one is missing, except on S3."""
        async with self._guard_call(paths[0]):
            store, _ = self._open()
            if self._folder:
                await asyncio.to_thread(_delete_unfinished, [self._folder / path for path in paths])
            await store.delete_async(paths)

    async def list(self, prefix: str, after: str = "") -> AsyncGenerator[Page]:
        """Yield pages of the objects in the folder `prefix` and below, sorted by path, that come after `after`."""
        async with self._guard_call(prefix):
            store, _ = self._open()
            pages = store.list(prefix or None, offset=after or None, chunk_size=PAGE)
            files: Page = []
            if self._folder:  # obstore does not sort the files of a local folder
                files = sorted(_build_page(await pages.collect_async()))
        # A local folder was listed completely above. A cloud bucket is listed page by page in the second loop.
        for first in range(0, len(files), PAGE):
            yield files[first : first + PAGE]
        while not self._folder:
            async with self._guard_call(prefix):
                objects = await anext(pages, None)
            if objects is None:
                return
            # Azure can return earlier paths, too.
            yield [(path, size) for path, size in _build_page(objects) if path > after]

    async def list_sizes(self, prefix: str) -> dict[str, int]:
        """Return the size of each object in the folder `prefix` and below, by path, in the order of the paths."""
        sizes: dict[str, int] = {}
        async for page in self.list(prefix):
            sizes.update(page)
        return sizes

    async def list_folders(self) -> Sequence[str]:
        """Return the names of the folders at the top."""
        async with self._guard_call(""):
            store, _ = self._open()
            listing = await store.list_with_delimiter_async()
            return list(listing["common_prefixes"])

    def _open(self) -> tuple[ObjectStore, ObjectStore]:
        """Return the store for reads, and the one for uploads. The first call creates them, or raises StorageError."""
        if self._stores is None:
            from obstore.exceptions import BaseError

            try:
                self._stores = self._open_folder_stores(self._folder) if self._folder else self._open_cloud_stores()
            except (BaseError, OSError) as error:
                credentials = _CREDENTIALS.get(self._scheme)
                reason = _extract_first_line(str(error))
                fix = f"check {credentials}" if credentials else "change tier_url"
                raise _build_setup_error(f"{self.url} cannot be opened: {reason}. fix: {fix}") from None
        return self._stores

    def _open_folder_stores(self, folder: Path) -> tuple[ObjectStore, ObjectStore]:
        """Create a local folder if it is missing, and return its store, for reads and for uploads.

        Warn if all users of the machine can read the folder.
        """
        from obstore.store import LocalStore

        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        # Write permission for others suggests that workers run as different users, so that case gets no warning.
        others_can_only_read = folder.stat().st_mode & 0o007 == 0o005
        if others_can_only_read:
            log.warning("Every user of this machine can read the records in %s. fix: chmod o= %s", folder, folder)
        store = LocalStore(folder, automatic_cleanup=True)
        return store, store

    def _open_cloud_stores(self) -> tuple[ObjectStore, ObjectStore]:
        """Return the stores of a cloud bucket. For S3, they trust the CAs in AWS_CA_BUNDLE besides the system's."""
        from obstore.exceptions import BaseError

        ca_bundle = os.environ.get("AWS_CA_BUNDLE")
        if self._scheme == "s3" and ca_bundle:
            # The variable may be meant for other programs. So a bad file matters only if the system's CAs do not do.
            try:
                return self._build_cloud_stores({"root_certificate": Path(ca_bundle).expanduser().read_bytes()})
            except OSError as error:
                self._ca_bundle_problem = f"AWS_CA_BUNDLE={ca_bundle} cannot be read: {error.strerror}"
            except BaseError, ValueError:
                self._ca_bundle_problem = f"AWS_CA_BUNDLE={ca_bundle} is no valid PEM file of certificates"
        return self._build_cloud_stores({})

    def _build_cloud_stores(self, tls_options: ClientConfig) -> tuple[ObjectStore, ObjectStore]:
        """Return the store for reads and the one for uploads of a cloud bucket. They have different timeouts."""
        from obstore.store import from_url

        endpoints = {name: value for name, value in os.environ.items() if _ENDPOINT.match(name)}
        for name, value in endpoints.items():
            if not value.startswith(("http://", "https://")):
                raise _build_setup_error(f"{name} is no URL. fix: begin it with https://")
        client_options: ClientConfig = {
            **tls_options,
            "allow_http": any(value.startswith("http://") for value in endpoints.values()),
            "connect_timeout": timedelta(seconds=SILENCE_S),
            "timeout": timedelta(seconds=TIMEOUT_S),
        }
        retry: RetryConfig = {"max_retries": RETRIES, "retry_timeout": timedelta(seconds=TIMEOUT_S)}
        # Uploads have no `read_timeout`: the first byte of the response comes after the last one of the data. Their
        # data is not signed, which saves a third of the CPU time: copies are read back anyway.
        upload_options: dict[str, Any] = {"unsigned_payload": True} if self._scheme == "s3" else {}
        upload_store = from_url(self.url, client_options=client_options, retry_config=retry, **upload_options)
        client_options = {**client_options, "read_timeout": timedelta(seconds=SILENCE_S)}
        return from_url(self.url, client_options=client_options, retry_config=retry), upload_store

    @asynccontextmanager
    async def _guard_call(self, path: str) -> AsyncIterator[None]:
        """Limit the time of a call, and raise its errors as a `KafkaError`."""
        from obstore.exceptions import BaseError

        try:
            async with asyncio.timeout(TIMEOUT_S):
                yield
        except (BaseError, OSError, ValueError) as error:
            raise self._translate_error(error, path) from None

    def _translate_error(self, error: Exception, path: str) -> KafkaError:
        """Return the KafkaError for an exception of `obstore`. It is a StorageError if the setup is wrong.

        Its message has the reason, but not the failed request, because that can contain a signature.
        """
        message = str(error)
        if isinstance(error, TimeoutError):
            return KafkaError(ErrorCode.KAFKA_STORAGE_ERROR, f"{self.url} did not answer within {TIMEOUT_S:g} s.")
        if _NO_BUCKET.search(message):
            return _build_setup_error(f"The bucket of {self.url} does not exist. fix: create it, or change tier_url")
        if isinstance(error, FileNotFoundError) and (self._folder is None or self._folder.is_dir()):
            return MissingObject(ErrorCode.KAFKA_STORAGE_ERROR, f"{self.url} does not have the object {path}.")
        credentials = _CREDENTIALS.get(self._scheme)
        if credentials and _NO_CREDENTIALS.search(message):
            return _build_setup_error(f"There are no credentials for {self.url}. fix: set {credentials}")
        server = ""
        if not self._folder:
            endpoint_names = filter(_ENDPOINT.match, os.environ)
            server = "".join(f" at {name}={format_origin(os.environ[name])}" for name in endpoint_names)
        if bad_certificate := _BAD_CERTIFICATE.search(message):
            explanation = self._explain_certificate(bad_certificate[1])
            return _build_setup_error(f"The certificate of {self.url}{server} {explanation}")
        if not _REFUSED.search(message):
            return KafkaError(ErrorCode.KAFKA_STORAGE_ERROR, f"{self.url} failed{server}: {_extract_reason(message)}.")
        fix = f"check {credentials}, and allow" if credentials else "allow"
        fix += " reading, writing, listing and deleting"
        return _build_setup_error(f"{self.url} refused a request: {_extract_reason(message)}. fix: {fix}")

    def _explain_certificate(self, reason: str) -> str:
        """Return what is wrong with the server's certificate, and the fix. `reason` is from the TLS library."""
        if reason.startswith("NotValidForName"):
            return "is for another host name. fix: use a name from the certificate in the server's address"
        if reason.startswith(("Expired", "NotValidYet")):
            return "has expired, or is not valid yet. fix: renew it, or correct the clock of this machine"
        if reason not in ("UnknownIssuer", "BadSignature"):
            return f"is not valid ({reason}). fix: give the server a certificate that a CA has issued for it"
        problem = f", and {self._ca_bundle_problem}" if self._ca_bundle_problem else ""
        variable = "AWS_CA_BUNDLE" if self._scheme == "s3" else "SSL_CERT_FILE"
        return f"is not trusted{problem}. fix: set {variable} to a PEM file with the certificate of its CA"


def _build_setup_error(message: str) -> StorageError:
    """Return an error that the user must correct: the credentials, the permissions or the bucket are wrong."""
    return StorageError(ErrorCode.KAFKA_STORAGE_ERROR, message)


def _build_url_error(message: str) -> StorageError:
    """Return the error for an unusable `tier_url`. After this error, a worker does not try to start again."""
    return StorageError(ErrorCode.INVALID_CONFIG, message)


def _extract_reason(error_message: str) -> str:
    """Return the reason in an error of `obstore`: the service's own words, or the innermost error."""
    message = re.search("<Message>([^<\n]+)", error_message)
    code = re.search("<Code>([^<\n]+)", error_message)
    if message and code:
        return f"{message[1].rstrip('.')} ({code[1]})"
    if "TimedOut" in error_message:
        return f"no answer within {SILENCE_S:g} s"
    if "InvalidDnsName" in error_message:
        return "the host name is not valid"
    if "InvalidContentType" in error_message:
        return "the server does not use TLS, so its address must begin with http://"
    inner_messages: list[str] = re.findall(r'(?:message|error): "([^"]+)"', error_message)
    if inner_messages:
        return inner_messages[-1]
    if "IncompleteMessage" in error_message or "UnexpectedEof" in error_message:
        return "the server closed the connection"
    return _extract_first_line(error_message).rpartition(" - ")[2]


def _extract_first_line(error_message: str) -> str:
    """Return the first line of an error of `obstore`, without its generic prefix and the final period."""
    first_line = error_message.partition("\n")[0]
    return re.sub("^Generic .*? error: ", "", first_line).rstrip(".")


def _build_page(objects: Sequence[ObjectMeta]) -> Page:
    return [(metadata["path"], metadata["size"]) for metadata in objects]


def _delete_unfinished(paths: Iterable[Path]) -> None:
    """Delete the temporary files `<name>#1` of these paths.

    `obstore` leaves such a file if its process is killed during a write, and never lists it.
    """
    for path in paths:
        path.with_name(f"{path.name}#1").unlink(missing_ok=True)


def _delete_all_unfinished(folder: Path) -> None:
    """Delete all temporary files of `obstore` in a folder."""
    for path in folder.glob("*#[0-9]*"):
        path.unlink(missing_ok=True)


def _sync_to_disk(file: Path, folder: Path) -> None:
    """Write a file, and the directories between it and `folder`, to the disk. `obstore` does not."""
    for path in (file, *file.parents):
        descriptor = os.open(path, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
        if path == folder:
            return
