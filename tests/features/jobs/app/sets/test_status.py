"""What a process learns about the members of a set if it cannot build their arguments and results."""

from dataclasses import dataclass
from pathlib import Path

import pytest

from redbroker import RedBroker
from tests.support.servers import Server

pytestmark = pytest.mark.slow


async def test_arguments_that_json_lacks_have_their_names(valkey: Server) -> None:
    app = RedBroker(valkey.url)

    @app.queue("images").function
    def store(image: int, content: bytes) -> None: ...

    async with app.sending(), store.open_set(0, b"") as images:
        await images.add(store, 7, b"\xff")
    reader = RedBroker(valkey.url)
    async with reader.sending():
        arguments = [member.arguments async for member in reader.job_set(images.id).members()]
    assert arguments == [{"image": 7, "content": b"\xff"}]


@dataclass
class Upload:
    path: Path
    content: bytes

    def __post_init__(self) -> None:
        self.path.stat()


@pytest.mark.parametrize("content", [b"plain", b"\xff"])
async def test_a_constructor_that_fails_hides_no_member(tmp_path: Path, content: bytes) -> None:
    app = RedBroker()
    path = tmp_path / "upload"
    path.touch()
    upload = Upload(path, content)

    @app.queue("mails").function
    def check(number: int, upload: Upload) -> Upload:
        return upload

    async with app.test() as t:
        async with check.open_set(0, upload) as uploads:
            await uploads.add(check, 7, upload)
        await t.settle()
        before = await anext(uploads.members())
        path.unlink()
        after = await anext(uploads.members())
    assert before.arguments["upload"] == before.result == upload
    assert (after.state, after.arguments["number"], after.result) == ("succeeded", 7, None)
    assert str(path) in str(after.arguments["upload"])
    assert "has succeeded, but" in after.error
