"""The bucket, on a folder and on a real S3 server."""

import asyncio
import contextlib
import math
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.storage import StorageError
from redbroker.features.tier import bucket as module
from redbroker.features.tier.bucket import Bucket, MissingObject
from tests.support.bad_bucket import BadBucket, Fault
from tests.support.errors import raises_code
from tests.support.s3 import S3Server
from tests.support.servers import wait_until
from tests.support.waiting import ATTEMPTS

pytestmark = pytest.mark.slow


@pytest.fixture(params=["folder", "s3"])
def bucket(request: pytest.FixtureRequest, tmp_path: Path) -> Bucket:
    if request.param == "s3":
        return Bucket(request.getfixturevalue("s3").url)
    return Bucket(f"file://{tmp_path}/new%20one/records")


@pytest.fixture
def bad(s3: S3Server, monkeypatch: pytest.MonkeyPatch) -> Iterator[BadBucket]:
    """A proxy between `Bucket` and the S3 server."""
    with BadBucket(s3) as proxy:
        monkeypatch.setenv("AWS_ENDPOINT_URL", proxy.endpoint)
        yield proxy


async def listed(bucket: Bucket, prefix: str = "", after: str = "") -> list[list[tuple[str, int]]]:
    return [page async for page in bucket.list(prefix, after)]


async def test_ranges_of_an_object_are_read(bucket: Bucket) -> None:
    data = bytes(range(256)) * 4096 * 8  # more than the parts in which obstore would upload it by default
    await bucket.put("log/1", memoryview(bytearray(data)))
    assert await bucket.get("log/1", 0, len(data)) == data
    assert await bucket.get("log/1", 1000, 2000) == data[1000:2000]
    assert await bucket.get("log/1", len(data) - 3, len(data) + 100) == data[-3:]


async def test_other_users_cannot_read_the_records_in_a_folder(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    await Bucket(f"file://{tmp_path}/new").put("log/1", b"1")
    assert (tmp_path / "new").stat().st_mode & 0o777 == 0o700
    for mode, warned in ((0o755, True), (0o750, False), (0o777, False)):  # 777: workers with other users write, too
        caplog.clear()
        (tmp_path / "new").chmod(mode)
        assert await Bucket(f"file://{tmp_path}/new").get("log/1", 0, 1) == b"1"
        assert ("Every user of this machine can read the records" in caplog.text) is warned


async def test_a_range_behind_the_end_is_an_error_and_no_missing_object(bucket: Bucket) -> None:
    await bucket.put("log/1", b"123")
    with raises_code(ErrorCode.KAFKA_STORAGE_ERROR) as caught:
        await bucket.get("log/1", 3, 5)
    assert type(caught.value) is KafkaError


async def test_a_missing_object_has_its_own_error(bucket: Bucket) -> None:
    with pytest.raises(MissingObject, match="does not have the object log/1"):
        await bucket.get("log/1", 0, 1)


async def test_an_object_is_replaced_whole(bucket: Bucket) -> None:
    await bucket.put("log/1", b"12345")
    await bucket.put("log/1", b"67")
    assert await bucket.get("log/1", 0, 10) == b"67"


async def test_objects_are_listed_in_order_and_by_page(bucket: Bucket, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "PAGE", 2)
    for name in ("log/c", "log/a", "log/d/1", "log/b", "log/e", "logs/1"):
        await bucket.put(name, name.encode())
    assert await listed(bucket, "log") == [[("log/a", 5), ("log/b", 5)], [("log/c", 5), ("log/d/1", 7)], [("log/e", 5)]]
    assert await listed(bucket, "log", after="log/b") == [[("log/c", 5), ("log/d/1", 7)], [("log/e", 5)]]
    assert await listed(bucket, "none") == []
    assert (await listed(bucket))[-1][-1] == ("logs/1", 6)


async def test_missing_objects_do_not_stop_a_deletion(bucket: Bucket, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "PAGE", 3)
    names = [f"log/{number}" for number in range(8)]
    for name in names[::2]:
        await bucket.put(name, b"1")
    await bucket.delete(names[:-1])
    await bucket.delete([])
    assert await listed(bucket) == []


async def test_a_check_leaves_nothing_behind(bucket: Bucket) -> None:
    await bucket.check()
    assert await listed(bucket) == []


async def test_a_folder_keeps_no_empty_directories(tmp_path: Path) -> None:
    bucket = Bucket(f"file://{tmp_path}")
    await bucket.put("log/1/2", b"1")
    await bucket.delete(["log/1/2"])
    assert os.listdir(tmp_path) == []


@pytest.mark.parametrize("whole_folder", [False, True])
def test_a_process_that_was_killed_while_it_wrote_a_file_leaves_nothing(tmp_path: Path, whole_folder: bool) -> None:
    program = f"""
import asyncio
from redbroker.features.tier.bucket import Bucket
data, bucket = bytes(100_000_000), Bucket("file://{tmp_path}")
async def main():
    while True:
        await bucket.put("topic/0/name", data)
asyncio.run(main())"""
    process = subprocess.Popen([sys.executable, "-c", program])
    wait_until(lambda: list(tmp_path.glob("topic/0/name?*")))
    process.kill()
    process.wait()
    assert list(tmp_path.glob("topic/0/name?*")), "killed too late"
    bucket = Bucket(f"file://{tmp_path}")
    asyncio.run(bucket.delete_folder("topic/") if whole_folder else bucket.delete(["topic/0/name"]))
    assert not list(tmp_path.glob("topic/**/name*"))


async def test_a_file_and_its_directories_are_on_disk_when_put_returns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[str] = []
    monkeypatch.setattr(
        module.os, "fsync", lambda descriptor: synced.append(str(Path(f"/proc/self/fd/{descriptor}").readlink()))
    )
    await Bucket(f"file://{tmp_path}").put("log/1/2", b"1")
    assert synced == [str(tmp_path / name) for name in ("log/1/2", "log/1", "log", "")]


async def test_wrong_credentials_are_named_without_showing_them(s3: S3Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "not-the-secret")
    with pytest.raises(StorageError, match=r"SignatureDoesNotMatch.*fix: check AWS_ACCESS_KEY_ID and") as caught:
        await Bucket(s3.url).check()
    assert s3.url in str(caught.value)
    assert "not-the-secret" not in str(caught.value)
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    with pytest.raises(StorageError, match=r"Missing SecretAccessKey. fix: check AWS_ACCESS_KEY_ID"):
        await Bucket(s3.url).check()


async def test_a_missing_bucket_is_no_missing_object(s3: S3Server) -> None:
    bucket = Bucket("s3://other-records/tier")
    for call in (bucket.get("log/1", 0, 1), bucket.delete(["log/1"]), listed(bucket)):
        with pytest.raises(StorageError, match=r"The bucket of s3://other-records/tier does not exist. fix: create it"):
            await call


async def test_the_check_names_a_missing_bucket(bad: BadBucket) -> None:
    """The proxy answers as S3 does, because SeaweedFS creates a bucket to which one writes."""
    bad.fail("missing")
    with pytest.raises(StorageError, match=r"The bucket of s3://other-records/tier does not exist. fix: create it"):
        await Bucket("s3://other-records/tier").check()


async def test_an_unreachable_server_is_another_error(s3: S3Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:1")
    with pytest.raises(KafkaError, match=r"at AWS_ENDPOINT_URL=http://127.0.0.1:1: Connection refused") as caught:
        await Bucket(s3.url).check()
    assert not isinstance(caught.value, StorageError)
    assert caught.value.retriable


async def test_a_folder_that_cannot_be_created(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(StorageError, match=r"cannot be opened: .*Not a directory.*fix: change tier_url"):
        await Bucket(f"file://{tmp_path}/file/records").check()


async def test_a_folder_that_hangs_is_a_passing_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "TIMEOUT_S", 0.2)
    os.mkfifo(tmp_path / "1")  # opening it waits for a writer, as with a silent NFS server
    try:
        with pytest.raises(KafkaError, match=r"did not answer within 0.2 s") as caught:
            await asyncio.wait_for(Bucket(f"file://{tmp_path}").get("1", 0, 1), 5)
        assert type(caught.value) is KafkaError
    finally:
        os.close(os.open(tmp_path / "1", os.O_RDWR))


async def test_a_folder_that_disappears_is_no_missing_object(tmp_path: Path) -> None:
    bucket = Bucket(f"file://{tmp_path}/records")
    await bucket.check()
    (tmp_path / "records").rename(tmp_path / "away")
    with pytest.raises(KafkaError) as caught:
        await bucket.get("log/1", 0, 1)
    assert type(caught.value) is KafkaError


@pytest.mark.parametrize(
    ("url", "sentence"),
    [
        ("records", "is no bucket. fix: use s3://"),
        ("https://records.example", "is no bucket. fix: use s3://"),
        ("s3:///records", "is no bucket. fix: use s3://"),
        ("file://records/tier", "has no absolute path. fix: use three slashes"),
        ("file:///", "has no absolute path. fix: use three slashes"),
        ("s3://key:secret@records", "fix: put credentials into the environment"),
        ("s3://key:top/secret@records", "fix: put credentials into the environment"),
        ("key:secret@records", "is no bucket. fix: use s3://"),
        ("az://records?sig=secret", "fix: put credentials into the environment"),
    ],
)
def test_a_wrong_url_is_refused_without_showing_credentials(url: str, sentence: str) -> None:
    with pytest.raises(StorageError) as caught:
        Bucket(url)
    assert sentence in str(caught.value)
    assert "secret" not in str(caught.value)
    assert not caught.value.retriable  # a worker stops at once


def test_a_missing_package_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module.importlib.util, "find_spec", lambda _: None)
    with pytest.raises(StorageError, match=r'obstore. fix: run `pip install "\.\[tier\]"` in your clone'):
        Bucket("s3://records")


async def fewest_requests(
    bad: BadBucket, bucket: Bucket, fault: Fault | None, start: int, data: bytes, enough: int, **how: float
) -> float:
    """Read `data`, and count the requests. A busy machine can cause a silence, so it takes the best of some reads."""
    fewest = math.inf
    for _ in range(ATTEMPTS):
        bad.requests.clear()
        bad.fail(fault, **how)
        with contextlib.suppress(KafkaError):
            assert await bucket.get("log/1", start, start + len(data)) == data
            fewest = min(fewest, len(bad.requests))
        if fewest <= enough:
            break
    return fewest


@pytest.mark.parametrize("fault", ["away", "busy", "silent"])
async def test_a_server_that_fails_is_a_passing_error(
    s3: S3Server, bad: BadBucket, fault: Fault, monkeypatch: pytest.MonkeyPatch
) -> None:
    await Bucket(s3.url).put("log/1", b"12345")
    monkeypatch.setattr(module, "SILENCE_S", 0.3)
    monkeypatch.setattr(module, "TIMEOUT_S", 1.5)
    bucket = Bucket(s3.url)
    bad.fail(fault)
    calls = bucket.put("log/2", b"1"), bucket.get("log/1", 0, 5), bucket.delete(["log/1"]), listed(bucket)
    began = asyncio.get_running_loop().time()
    for error in await asyncio.gather(*calls, return_exceptions=True):
        assert type(error) is KafkaError, error
        assert error.retriable
        assert s3.url in str(error)
    assert asyncio.get_running_loop().time() - began < 2 * module.TIMEOUT_S
    bad.fail(None)
    assert await fewest_requests(bad, bucket, None, 0, b"12345", 1) == 1


@pytest.mark.parametrize("fault", ["away", "busy", "silent", "cut"])
async def test_a_read_is_sent_again(
    s3: S3Server, bad: BadBucket, fault: Fault, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = os.urandom(300_000)
    await Bucket(s3.url).put("log/1", data)
    monkeypatch.setattr(module, "SILENCE_S", 0.3)
    assert await fewest_requests(bad, Bucket(s3.url), fault, 100, data[100:250_000], 2, share=0.5) == 2


@pytest.mark.parametrize("fault", ["away", "busy"])
async def test_an_upload_is_sent_again(s3: S3Server, bad: BadBucket, fault: Fault) -> None:
    bucket = Bucket(s3.url)
    data = os.urandom(6 << 20)
    bad.fail(fault, share=0.5)
    await bucket.put("log/1", data)
    assert await bucket.get("log/1", 0, len(data)) == data


async def test_a_body_that_always_ends_early_is_an_error(s3: S3Server, bad: BadBucket) -> None:
    bucket = Bucket(s3.url)
    await bucket.put("log/1", bytes(300_000))
    bad.fail("cut")
    with pytest.raises(KafkaError) as caught:
        await bucket.get("log/1", 0, 300_000)
    assert type(caught.value) is KafkaError


async def test_a_slow_upload_takes_longer_than_a_silence(
    s3: S3Server, bad: BadBucket, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "SILENCE_S", 0.3)
    bucket = Bucket(s3.url)
    data = bytes(10 * 65536)
    bad.fail("slow", delay_s=0.05)
    await bucket.put("log/1", data)
    assert len(bad.requests) == 1
    assert await fewest_requests(bad, bucket, "slow", 0, data, 1, delay_s=0.05) == 1


async def test_the_bucket_does_not_notice_flipped_bits(s3: S3Server, bad: BadBucket) -> None:
    """So the readers of objects must compare checksums."""
    bucket = Bucket(s3.url)
    await bucket.put("log/1", bytes(99))
    bad.fail("flipped")
    assert await bucket.get("log/1", 0, 99) == bytes(49) + b"\1" + bytes(49)


@pytest.mark.parametrize(
    ("url", "variables"),
    [
        ("gs://records", {"GOOGLE_SERVICE_ACCOUNT": "/none"}),
        ("az://records", {"AZURE_STORAGE_ACCOUNT_NAME": "tester", "AZURE_STORAGE_ACCOUNT_KEY": "no base64"}),
        ("s3://records", {"AWS_ENDPOINT_URL": "localhost:9000"}),
    ],
)
async def test_unusable_variables_are_named(
    url: str, variables: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(StorageError, match="|".join(variables)) as caught:
        await Bucket(url).check()
    assert "no base64" not in str(caught.value)
