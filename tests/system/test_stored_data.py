"""What released versions have stored opens whole in this one, and everything in it continues."""

import ast
import time
from pathlib import Path
from typing import Any

import anyio
import hiredis
import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.broker.api.describe_client_quotas import API as DESCRIBE_QUOTAS
from redbroker.engine.groups.offsets import parse_partition_field
from redbroker.engine.keys import GroupKeys
from redbroker.features.outbox.origins import NO_STORAGE_ID, make_storage_id
from redbroker.features.quorum.rules.state import QuorumState
from redbroker.features.quorum.voter_file import Member, VoterFile
from redbroker.settings.config import Settings
from tests.support.command import command
from tests.support.repetitions import in_long
from tests.support.servers import Server, redis_binary
from tests.support.worker import response_of
from tests.system.stored import (
    deadlines,
    declared_types,
    erasures,
    job_options,
    job_sets,
    job_turns,
    journal,
    labels,
    limits,
    losses,
    mailing,
    outbox_marks,
    owed,
    problems,
    repairs,
    resets,
    restores,
    routes,
    seats,
    skipped,
    stream_waits,
    streams_group,
    waiting_keys,
    weather,
)
from tests.system.stored.cluster import GROUPS, TOPICS, YEAR_2020_MS, a_worker, read_audit, until_forgotten
from tests.system.stored.fixture import FIXTURES, a_folder, commands_of, finish, make, read, unpack

pytestmark = pytest.mark.slow


RELEASES = sorted(FIXTURES.glob("*.tar.xz"))
"""The oldest first. Their names begin with the date."""
each_release = pytest.mark.parametrize(
    "archive",
    [RELEASES[0], *in_long(*RELEASES[1:-1]), RELEASES[-1]],
    ids=lambda path: path.name.partition(".")[0],
)


@pytest.fixture
def server(request: pytest.FixtureRequest) -> Server:
    """The oldest server that this machine has."""
    found: Server = request.getfixturevalue("redis7" if redis_binary() else "valkey")
    return found


def is_unwanted_expiry(words: tuple[bytes, ...]) -> bool:
    """Return whether a command would let a fact depend on the age of the fixture.

    The states of jobs expire after a month. Even one that is kept longer would be deleted by its first expiry.
    """
    lasting_keys = (b"rb:{r:", *problems.EXPIRING_KEYS, *declared_types.EXPIRING_KEYS)
    return words[0] == b"PEXPIREAT" and words[1].startswith(lasting_keys)


def load(folder: Path, server: Server) -> None:
    """Copy the data of the embedded server to another one.

    The sessions of static members end later than there. Otherwise they could expire before the test has seen them.
    """
    reader = hiredis.Reader()
    reader.feed(commands_of(folder).read_bytes())
    commands = map(tuple, iter(reader.gets, False))
    server.commands(*(words for words in commands if not is_unwanted_expiry(words)))
    for beats in (GroupKeys("rb", name).beats for name in ("7", streams_group.GROUP)):
        for member in server.command("ZRANGE", beats, 0, -1):
            server.command("ZADD", beats, int(time.time() + 300) * 1000, member)


def quotas_of(fact: str) -> Any:
    """The entries of a DescribeClientQuotas response. Releases differ in the order of an entry's names and values."""
    [body] = ast.literal_eval(fact)
    return [
        ({each.entity_type: each.entity_name for each in entry.entity}, {each.key: each.value for each in entry.values})
        for entry in response_of(DESCRIBE_QUOTAS, 0, body).entries
    ]


def drop_what_expires_with_groups(stored: dict[str, Any]) -> None:
    """Remove the groups from the facts, and the partitions whose finished repairs are deleted with their groups."""
    del stored["groups"]
    for name in ("start", "records", f"from {YEAR_2020_MS + 5}", f"from {YEAR_2020_MS + 5_001}"):
        stored[name].pop(repairs.FINISHED_PARTITION, None)
        stored[name].pop(skipped.FINISHED_PARTITION, None)


def differences(before: Any, now: Any, place: str = "") -> list[str]:
    """Where facts differ. pytest's own comparison would be long."""
    if place.endswith("/groups/open offsets"):  # it has none after the abort, so a worker can delete it at any time
        before, now = (each["offsets"] if each else [] for each in (before, now))
    if isinstance(before, dict) and isinstance(now, dict):
        names = sorted(before.keys() | now.keys())
        return [each for name in names for each in differences(before.get(name), now.get(name), f"{place}/{name}")]
    if place.endswith("/quotas"):
        before = quotas_of(before)
        now = quotas_of(now)
    return [] if before == now else [f"{place}: {before} -> {now}"]


@each_release
def test_everything_is_there_and_continues(archive: Path, server: Server) -> None:
    with a_folder() as folder:
        facts = unpack(archive, folder)
        load(folder, server)
        with a_worker(server.url, folder / "bucket") as worker:
            for now in (
                read(worker, has_all=facts["has_all"]),
                finish(worker, server.url, folder, has_all=facts["has_all"]),
            ):
                assert not differences({name: facts[name] for name in now}, now)


@each_release
def test_the_audit_log_is_there(archive: Path, server: Server) -> None:
    with a_folder() as folder:
        facts = unpack(archive, folder)
        if "audit" not in facts:
            pytest.skip("it stored no audit log")
        load(folder, server)
    assert not differences(facts["audit"], read_audit(server.url))


@each_release
def test_the_reports_of_lost_records_are_there(archive: Path, server: Server) -> None:
    with a_folder() as folder:
        facts = unpack(archive, folder)
        load(folder, server)
    assert anyio.run(losses.read, server.url) == facts.get("losses", [])


@each_release
def test_the_storage_knows_which_rows_of_an_outbox_are_its_own(archive: Path, server: Server) -> None:
    with a_folder() as folder:
        facts = unpack(archive, folder)
        load(folder, server)
    marks = set(anyio.run(outbox_marks.read, server.url))
    marks.remove(make_storage_id(Settings(storage_url=server.url)))
    ids_without_key = {NO_STORAGE_ID} if "mailing" in facts["apps"] else set()  # its events have no id of a storage
    assert marks == set(facts.get("outbox_marks", ids_without_key))


@each_release
def test_the_members_of_a_group_keep_their_labels(archive: Path, server: Server) -> None:
    with a_folder() as folder:
        facts = unpack(archive, folder)
        load(folder, server)
    assert anyio.run(labels.read, server.url) == facts.get("labels", [])


@each_release
def test_a_deploy_is_checked_against_the_stored_types(archive: Path, server: Server) -> None:
    with a_folder() as folder:
        facts = unpack(archive, folder)
        if "types" not in facts:
            pytest.skip("it stored no types")
        load(folder, server)
    assert anyio.run(declared_types.read, server.url) == facts["types"]


@each_release
def test_an_outbox_is_not_sent_to_another_cluster(archive: Path, server: Server) -> None:
    with a_folder() as folder:
        facts = unpack(archive, folder)
        if "outbox_marks" not in facts:
            pytest.skip("its outbox belonged to no cluster")
        anyio.run(mailing.until_refused, server.url, folder)


@pytest.mark.long
@pytest.mark.timeout(300)
def test_the_fixture_of_the_next_release_can_be_written_and_opens(server: Server, tmp_path: Path) -> None:
    """After a release, it is too late to correct what its fixture lacks."""
    archive = tmp_path / "next.tar.xz"
    make(archive)
    with a_folder() as folder:
        facts = unpack(archive, folder)
        commands = commands_of(folder).read_bytes()
    programs = [routes, seats, limits, job_sets, job_options, skipped, weather]
    programs += [waiting_keys, job_turns, stream_waits, problems]
    programs += [deadlines, journal, declared_types, erasures]
    stored_names = [name for program in programs for name in program.STORED_NAMES]
    assert [name for name in stored_names if name not in commands] == []
    assert facts["losses"] == [["a.b_c-D", 0, 20, 12, YEAR_2020_MS + 1000]]
    assert facts["apps"]["mailing"]["states"]["duplicate"] == "delayed"
    assert facts["apps"]["routes"] == routes.RESULTS
    assert facts["apps"]["seats"] == seats.RESULTS
    assert facts["apps"]["limits"] == limits.RESULTS
    assert facts["apps"]["job_sets"] == job_sets.RESULTS
    assert facts["apps"]["repairs"] == repairs.RESULTS
    assert facts["apps"]["resets"] == resets.RESULTS
    assert facts["apps"]["job_options"] == job_options.RESULTS
    assert facts["apps"]["skipped"] == skipped.RESULTS
    assert facts["apps"]["weather"] == weather.RESULTS
    assert facts["apps"]["waiting_keys"] == waiting_keys.RESULTS
    assert facts["apps"]["job_turns"] == job_turns.RESULTS
    assert facts["apps"]["stream_waits"] == stream_waits.RESULTS
    assert facts["apps"]["problems"] == problems.RESULTS
    assert facts["apps"]["deadlines"] == deadlines.RESULTS
    assert facts["apps"]["journal"] == journal.RESULTS
    assert facts["apps"]["erasures"] == erasures.RESULTS
    assert facts["apps"]["restores"] == restores.RESULTS
    assert facts["apps"]["owed"] == owed.RESULTS
    assert facts["types"] == declared_types.RESULTS
    assert facts["labels"]
    assert {"billing", "shop"} <= set(facts["owing_groups"])
    [mark] = facts["outbox_marks"]
    assert mark != NO_STORAGE_ID
    test_the_storage_knows_which_rows_of_an_outbox_are_its_own(archive, server)
    server.flush()
    test_the_members_of_a_group_keep_their_labels(archive, server)
    server.flush()
    test_a_deploy_is_checked_against_the_stored_types(archive, server)
    server.flush()
    test_an_outbox_is_not_sent_to_another_cluster(archive, server)
    server.flush()
    test_the_reports_of_lost_records_are_there(archive, server)
    server.flush()
    test_everything_is_there_and_continues(archive, server)
    test_the_folder_of_the_embedded_server_opens_and_empty_groups_expire(archive)


@each_release
def test_a_lost_redis_is_restored_from_the_bucket(archive: Path, valkey: Server) -> None:
    async def restored(groups: list[str]) -> tuple[Any, ...]:
        async with open_engine(Settings(storage_url=valkey.url)) as engine:
            await engine.security.load()
            [bounds] = await engine.log.bounds([(engine.topics.all()["tiered"], 0)])
            offsets = {name: await engine.offsets.load_entries(name) for name in groups}
            return engine.topics.all(), bounds, offsets, engine.security.acls

    with a_folder() as folder:
        facts = unpack(archive, folder)
        if not facts["has_all"]:
            pytest.skip("it had no bucket")
        result = command("tier", "recover", f"file://{folder}/bucket", "--yes", "--storage", valkey.url)
        assert result.code == 0, result.err
    stored = facts["stored"]
    topics, bounds, offsets, acls = anyio.run(restored, GROUPS)
    for name in TOPICS.keys() - {"gone"}:
        assert topics[name].partitions == stored["topics"][name]["partitions"]
        assert topics[name].configs.items() >= TOPICS[name][1].items()
    assert (bounds.log_start_offset, bounds.log_end_offset) == (0, stored["end"]["tiered 0"])
    for name, entries in offsets.items():  # `orders` is not tiered: its records are lost, so the offsets have moved
        found = sorted([*parse_partition_field(field), each.metadata.rstrip("\0")] for field, _, each in entries)
        assert found == [[*each[:2], each[3]] for each in stored["groups"][name]["offsets"]]
    assert len(acls) == len(stored["acls"])


@each_release
def test_a_voter_knows_what_it_has_stored(archive: Path) -> None:
    with a_folder() as folder:
        if not unpack(archive, folder)["has_all"]:
            pytest.skip("it had no voters")
        file = VoterFile(folder / "voter")
        member, voter = file.load()
        file.close()
    state = QuorumState.from_json(voter.entry.state)
    assert member == Member(state.cluster_id, 1)
    assert len(state.shards[0].in_sync) == 3
    assert [state.extra, state.shards[0].extra] == [{}, {}], "it has other names for them now"


@each_release
def test_the_folder_of_the_embedded_server_opens_and_empty_groups_expire(archive: Path) -> None:
    with a_folder() as folder:
        facts = unpack(archive, folder)
        with a_worker(f"embedded:{folder}/data", folder / "bucket", kept_ms=60_000) as worker:
            now = read(worker, has_all=facts["has_all"])
            until_forgotten(worker, facts.get("owing_groups", []))
        for stored in (facts["stored"], now["stored"]):
            drop_what_expires_with_groups(stored)
        assert not differences(facts["stored"], now["stored"])
