"""A service with an outbox, an inbox, and a queue that an operator has paused."""

import json
from pathlib import Path
from typing import Any

import sqlalchemy

from redbroker import Admin, Context, RedBroker, outbox_tables
from redbroker.admin.over_redis import OverRedis
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.engine import Engine
from redbroker.engine.health.expiry import Expiry
from redbroker.features.jobs.admin import queues
from redbroker.features.jobs.storage.parts import JobParts
from tests.system.stored.apps import IN_2100, KEPT, until
from tests.system.stored.cluster import WAIT_S


class Service:
    """The app, and what it has done."""

    def __init__(self, storage: str, folder: Path) -> None:
        self.app = app = RedBroker(storage)
        self.database = sqlalchemy.create_engine(f"sqlite:///{folder}/service.db", poolclass=sqlalchemy.NullPool)
        self.outbox = app.outbox(self.database)
        inbox = app.inbox(self.database, keep=KEPT)
        self.signups = app.topic("signups", key=str, value=str, partitions=1)
        self.mails = app.queue("mails", value=str, keep=KEPT, dlq="bounced")
        self.handled: list[str] = []
        self.ran: list[str] = []

        @self.signups.subscribe(group="welcome")
        async def welcome(name: str, ctx: Context) -> None:
            with self.database.begin() as db:
                is_new = inbox.is_new(db, ctx)
            self.handled.append(f"{name} {ctx.key} {dict(ctx.headers).get('h')!r} {is_new=}")

        @self.mails.worker
        async def run(name: str) -> str:
            self.ran.append(name)
            return name.upper()

    async def until_done(self, *, events: int, jobs: int) -> None:
        async def is_done() -> bool:
            return len(self.handled) >= events and len(self.ran) >= jobs

        await until(is_done)

    async def add_duplicate(self, rows: sqlalchemy.Table) -> str:
        """Let the relay find that a job has the `unique` key of an earlier one. Return the id of the duplicate."""
        await self.mails.send("first", unique="twice", at=IN_2100, result=KEPT)
        with self.database.begin() as db:
            job_id: str = self.outbox.add(db, self.mails, "second", unique="twice", at=IN_2100, result=KEPT)

        async def is_sent() -> bool:
            with self.database.begin() as db:
                return db.execute(rows.select()).first() is None

        await until(is_sent)
        return job_id


async def begin(storage: str, engine: Engine, folder: Path) -> None:
    """Leave results without an expiry, cancelled jobs, events that are not sent, and events that come again."""
    service = Service(storage, folder)
    cluster = OverRedis(engine, ADMIN_EXTENSIONS)
    ids = {}
    outbox_tables(tables := sqlalchemy.MetaData())
    tables.create_all(service.database)
    rows = tables.tables["redbroker_outbox"]
    mails = service.mails
    with service.database.begin() as db:
        service.outbox.add(db, service.signups, "sent", key="k")
        sent = db.execute(rows.select()).one()
    await engine.storage.call(b"", "CONFIG", "SET", "maxmemory-policy", "volatile-lru")
    async with service.app:
        await service.until_done(events=1, jobs=0)
        await service.signups.send("without the outbox", key="k")
        await service.until_done(events=2, jobs=0)
        for name, kept in (("held", KEPT), ("ending", "5s")):
            job = await mails.send(name, result=kept)
            await job.result(WAIT_S)
            ids[name] = job.id
        ids["duplicate"] = await service.add_duplicate(rows)
    await engine.storage.call(b"", "CONFIG", "SET", "maxmemory-policy", "noeviction")
    await queues.pause_queue(cluster, "mails")
    async with service.app.sending():
        await mails.send("waiting")
        await mails.send("cancelled by its offset")
        ids["cancelled"] = (await mails.send("cancelled by its id", result=KEPT)).id
    for name in ("mails:0:3", ids["cancelled"]):
        await queues.cancel_job(cluster, "mails", name)
    async with Admin(storage) as admin:
        await admin.delete_group("welcome")  # so it reads both events again
    with service.database.begin() as db:
        db.execute(rows.insert().values(sent._asdict()))  # as if the relay had died before it deleted the row
        service.outbox.add(db, service.signups, "not sent", key="k", headers={"h": b"\0\xff"})
        ids["added"] = service.outbox.add(db, mails, "added", result=True)
        ids["delayed"] = service.outbox.add(db, mails, "delayed", unique="later", at=IN_2100, result=True)
    (folder / "jobs.json").write_text(json.dumps(ids))


async def finish(storage: str, engine: Engine, folder: Path) -> dict[str, Any]:
    """Delete the result whose time has come, resume the queue, and send the outbox."""
    service = Service(storage, folder)
    cluster = OverRedis(engine, ADMIN_EXTENSIONS)
    ids = json.loads((folder / "jobs.json").read_text())
    ending = ids.pop("ending")
    jobs = {name: service.app.job(each) for name, each in ids.items()}

    async def is_deleted() -> bool:
        await Expiry(engine.storage, engine.pressure, engine.settings.key_prefix).round()  # else once a minute
        return await engine.part(JobParts).results.read(ending) is None

    async def are_sent() -> bool:
        return all([await jobs[name].status() for name in ("added", "delayed")])

    await until(is_deleted)
    seen = await queues.queue_snapshot(cluster, "mails")
    facts = {name: seen[name] for name in ("paused", "waiting")}
    facts["configs"] = [seen["configs"][name] for name in ("queue.keep.ms", "queue.dlq")]
    await queues.resume_queue(cluster, "mails")
    async with service.app:
        await service.until_done(events=4, jobs=2)
        await until(are_sent)
        facts["results"] = [await jobs[name].result(WAIT_S) for name in ("held", "added")]
        facts["states"] = {name: (status := await job.status()) and status.state for name, job in jobs.items()}
        facts["is unique"] = await service.mails.cancel("later")
    return facts | {"handled": service.handled, "ran": sorted(service.ran)}


async def until_refused(storage: str, folder: Path) -> None:
    """Run the service with the storage of another cluster, until its relay refuses to send the outbox."""
    app = Service(storage, folder).app

    async def is_refused() -> bool:
        health: Any = app.health()
        return bool(health["outbox"]["state"] == "refused")

    async with app:
        await until(is_refused)
