"""What a client may declare, and what a reader of the report may see."""

from typing import Any

import orjson
import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api import report, store_declarations
from redbroker.engine.reports import declarations
from redbroker.engine.reports.declarations import Entry, build_manifest, compute_hash, encode_manifest
from redbroker.security.permissions import Permission
from tests.support.queue_calls import Team
from tests.support.worker import DirectWorker

pytestmark = pytest.mark.slow

SHAPE = b"{}"


def declare(topic: str, group: str = "") -> Entry:
    return Entry("read" if group else "send", topic, group, "Order", compute_hash(SHAPE))


async def store(team: Team, *entries: Entry, shapes: tuple[bytes, ...] = (), text: bytes | None = None) -> Any:
    return await team.worker.send(
        store_declarations.API,
        0,
        manifest=text or encode_manifest(build_manifest(team.name, entries)),
        sent_topics=[entry.topic for entry in entries if not entry.group],
        shapes=[store_declarations.API.request.struct("shapes")(shape) for shape in shapes],
    )


async def load(worker: DirectWorker) -> Any:
    options = [report.API.request.struct("options")("topics", "shop.jobs,bank.jobs")]
    response = await worker.send(report.API, 0, report="declarations", name="", ranges=[], options=options)
    return orjson.loads(response.json)


async def test_a_client_declares_only_what_it_may_use_and_each_shape_once(worker: DirectWorker) -> None:
    shop = await Team.of(worker, "shop")
    await Team.of(worker, "bank")
    entries = [declare("shop.jobs"), declare("bank.jobs"), declare("bank.jobs", "bank.jobs")]
    assert list((await store(shop, *entries)).missing_shapes) == [compute_hash(SHAPE)]
    await store(shop, *entries, shapes=(SHAPE, b"not in the manifest"))
    assert not (await store(shop, *entries)).missing_shapes
    assert [(row["topic"], row["shape"]) for row in (await load(worker))["declarations"]] == [("shop.jobs", "{}")]
    assert len(await worker.engine.activity.read_cluster_reports("shapes")) == 1


async def test_a_reader_gets_only_what_it_may_describe(worker: DirectWorker) -> None:
    shop = await Team.of(worker, "shop")
    bank = await Team.of(worker, "bank")
    for team in (shop, bank):
        await store(team, declare(team.topic.name), declare(team.topic.name, team.topic.name), shapes=(SHAPE,))
    await shop.deny(Permission.WRITE_TOPIC)
    visible = await load(shop.worker)
    assert [row["role"] for row in visible["declarations"]] == ["send", "read"]
    assert "bank" not in str(visible)
    assert not visible["sees_all_groups"]
    assert (await load(worker))["sees_all_groups"]
    await shop.deny(Permission.DESCRIBE_GROUP)
    assert [row["role"] for row in (await load(shop.worker))["declarations"]] == ["send"]


async def test_malformed_and_oversized_declarations_are_rejected(worker: DirectWorker) -> None:
    shop = await Team.of(worker, "shop")
    large_shape = b" " * (declarations.STORED_SHAPE_BYTES_MAX + 1)
    assert (await store(shop, text=b"[]")).error_code == ErrorCode.INVALID_REQUEST
    assert (await store(shop, declare("shop.jobs"), shapes=(large_shape,))).error_code == ErrorCode.INVALID_REQUEST
    assert not await declarations.load_manifests(worker.engine.activity)
    many_entries = [declare(f"shop.{number:0200}") for number in range(2_000)]
    assert (await store(shop, text=encode_manifest(build_manifest("shop", many_entries)))).error_code == ErrorCode.NONE
