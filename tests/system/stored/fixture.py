"""What a released version has stored: `make` writes it, later versions `read` it and `finish` what is not finished.

A fixture contains

    data/         the folder of the embedded server. Every server accepts the plain commands of its append-only file
    bucket/       the older records of a tiered topic
    voter/        the folder of a voter
    service.db    the outbox and the inbox of a service
    repairs.db    the inbox of the groups whose records were repaired
    jobs.json     the ids of its jobs
    prints.db     an outbox whose jobs have options
    prints.id     the id of a job with a tagged result
    deadlines.db  an outbox with delayed events
    restores/     an outbox and an inbox after restores, with their own embedded server
    owed/         an embedded server without a retention time
    facts.json    what `read` and `finish` returned in the version that stored the data, and where the folder was
"""

import asyncio
import json
import shutil
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from examples.processes import Process
from redbroker.settings.config import Settings
from tests.support.any_release import open_engine
from tests.support.quorum import a_quorum
from tests.system.stored import (
    apps,
    cluster,
    deadlines,
    declared_types,
    depot,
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
    questions,
    repairs,
    resets,
    restores,
    routes,
    seats,
    skipped,
    stream_waits,
    waiting_keys,
    weather,
)

FIXTURES = Path(__file__).parent / "fixtures"


@contextmanager
def a_folder() -> Iterator[Path]:
    """A folder whose path is as long as that of all others, because Redis stores the URL of the bucket."""
    folder = Path(tempfile.mkdtemp(prefix="stored-", dir="/tmp"))
    try:
        yield folder
    finally:
        shutil.rmtree(folder)


def make(archive: Path) -> None:
    """Write a fixture."""
    with a_folder() as folder:
        data = folder / "data"
        bucket = folder / "bucket"
        storage = f"embedded:{data}"
        asyncio.run(restores.begin(folder))
        asyncio.run(owed.begin(folder))
        with cluster.a_worker(storage, bucket) as worker:
            cluster.fill(worker, storage)
        with cluster.a_worker(storage, bucket) as worker:  # the server has restarted, so leader epochs begin
            cluster.send(cluster.Producer(cluster.client(worker.address)), "orders", [b"after a restart"])
            repairs.begin(storage, folder)
            resets.begin(storage, folder)
            asyncio.run(erasures.begin(storage))
            skipped.begin(storage)
            problems.begin(storage)
            stream_waits.begin(storage)
            asyncio.run(begin_apps(storage, folder))
            cluster.until_tiered(storage)
            cluster.begin_transaction(worker.address, "expiring", "expired", timeout_ms=10_000)
        asyncio.run(deadlines.begin(storage, folder))
        with a_quorum() as quorum:
            shutil.copytree(quorum.voters[0].directory, folder / "voter")
        [base] = (data / "appendonlydir").glob("*.base.aof")
        assert base.stat().st_size == 0, "the server has rewritten its file, but tests replay only the later commands"
        with tarfile.open(archive, "w:xz") as packed:
            for part in folder.iterdir():
                packed.add(part, part.name)
            facts = {
                "folder": str(folder),
                "has_all": True,  # the first fixtures have no transactions, users, tiered topics, queues and streams
                "audit": cluster.read_audit(storage),
                "losses": asyncio.run(losses.read(storage)),
                "outbox_marks": asyncio.run(outbox_marks.read(storage)),
                "labels": asyncio.run(labels.read(storage)),
                "owing_groups": asyncio.run(owed.list_owing_groups(storage)),
                "types": asyncio.run(declared_types.read(storage)),
            }
            with cluster.a_worker(storage, bucket) as worker:
                facts |= read(worker, has_all=True)
                facts |= finish(worker, storage, folder, has_all=True)
            (folder / "facts.json").write_text(json.dumps(facts))
            packed.add(folder / "facts.json", "facts.json")


async def begin_apps(storage: str, folder: Path) -> None:
    """Those of `apps` are last: the locks and delays of their jobs must not end before the worker stops."""
    async with open_engine(Settings(storage_url=storage)) as engine:
        await losses.fill(engine)
        await outbox_marks.fill(engine)
        await routes.begin(storage)
        await seats.begin(storage)
        await limits.begin(storage, engine)
        await job_sets.begin(storage)
        await weather.begin(storage)
        await job_options.begin(storage, engine, folder)
        await waiting_keys.begin(storage)
        await job_turns.begin(storage)
        await journal.begin(storage)
        await declared_types.begin(storage, engine)
        await depot.begin(storage, engine)
        await mailing.begin(storage, engine, folder)
    await apps.begin(storage)


def unpack(archive: Path, folder: Path) -> Any:
    """Unpack a fixture. Returns its facts."""
    shutil.unpack_archive(archive, folder)
    facts = json.loads((folder / "facts.json").read_text())
    commands = commands_of(folder)
    commands.write_bytes(commands.read_bytes().replace(facts["folder"].encode(), str(folder).encode()))
    return facts


def commands_of(folder: Path) -> Path:
    """The file with all commands that have changed the data."""
    [found] = (folder / "data" / "appendonlydir").glob("*.incr.aof")
    return found


def read(worker: Process, *, has_all: bool) -> Any:
    """Everything that clients can read, and that does not expire."""
    if has_all:
        cluster.end_open(worker.address)
    return as_json({"stored": cluster.read(worker, has_all=has_all)})


def finish(worker: Process, storage: str, folder: Path, *, has_all: bool) -> Any:
    """Finish everything, and return what it was."""
    has_service = (folder / "service.db").exists()

    async def finish_apps() -> dict[str, Any]:
        if not has_service:
            return await apps.finish(storage, has_all=has_all)
        async with open_engine(Settings(storage_url=storage)) as engine:
            others, of_depot, of_mailing = await asyncio.gather(
                apps.finish(storage, has_all=has_all),
                depot.finish(storage, engine),
                mailing.finish(storage, engine, folder),
            )
        return others | {"depot": of_depot, "mailing": of_mailing}

    finished = asyncio.run(finish_apps())
    if of_routes := asyncio.run(routes.finish(storage)):
        finished["routes"] = of_routes
    if of_seats := asyncio.run(seats.finish(storage)):
        finished["seats"] = of_seats
    if of_limits := asyncio.run(limits.finish(storage)):
        finished["limits"] = of_limits
    if of_sets := asyncio.run(job_sets.finish(storage)):
        finished["job_sets"] = of_sets
    if (folder / job_options.DATABASE).exists():
        finished["job_options"] = asyncio.run(job_options.finish(storage, folder))
    if of_skipped := skipped.finish(storage):
        finished["skipped"] = of_skipped
    if of_weather := asyncio.run(weather.finish(storage)):
        finished["weather"] = of_weather
    if of_keys := asyncio.run(waiting_keys.finish(storage)):
        finished["waiting_keys"] = of_keys
    if of_turns := asyncio.run(job_turns.finish(storage)):
        finished["job_turns"] = of_turns
    if of_waits := stream_waits.finish(storage):
        finished["stream_waits"] = of_waits
    if of_problems := asyncio.run(problems.finish(storage)):
        finished["problems"] = of_problems
    if of_journal := asyncio.run(journal.finish(storage)):
        finished["journal"] = of_journal
    if of_questions := asyncio.run(questions.finish(storage)):
        finished["questions"] = of_questions
    if of_erasures := asyncio.run(erasures.finish(storage)):
        finished["erasures"] = of_erasures
    if (folder / restores.FOLDER).exists():
        finished["restores"] = asyncio.run(restores.finish(folder))
    if (folder / owed.FOLDER).exists():
        finished["owed"] = asyncio.run(owed.finish(folder))
    if (folder / deadlines.DATABASE).exists():
        finished["deadlines"] = asyncio.run(deadlines.finish(storage, folder))
    if (folder / repairs.DATABASE).exists():
        finished["repairs"] = repairs.finish(storage, folder)
        finished["resets"] = resets.finish(storage)
    outputs = apps.topics(has_all=has_all) + (depot.OUTPUTS if has_service else ())
    return as_json({"apps": finished, "cluster": cluster.finish(worker, outputs, has_all=has_all)})


def as_json(facts: Any) -> Any:
    """With lists instead of tuples."""
    return json.loads(json.dumps(facts))


if __name__ == "__main__":
    make(Path(sys.argv[1]))
