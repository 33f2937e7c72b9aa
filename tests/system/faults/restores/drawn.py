"""The faults, in which one store goes back in time, and their twins, which look the same and lose nothing."""

import contextlib
import time
from collections.abc import Callable
from functools import partial
from random import Random

from tests.system.faults.restores.checker import LOST_JOBS, NEW_CLUSTER, RESENT, RESTORED
from tests.system.faults.restores.services import SERVICES
from tests.system.faults.restores.stage import Stage

Fault = Callable[[Stage, Random], None]

LOST_S = (1.0, 4.0)
MOMENT_S = (0.1, 0.8)
NOTICE_S = 2.0
"""After so long, no relay may send to an emptied Redis."""
EMPTY_S = (2.0, 5.0)
SENDERS = ("shop", "billing")
READERS = ("billing", "ledger")


def work_on(stage: Stage, dice: Random) -> None:
    """Let the services do the work that a store will lose. Copy the stores meanwhile, for later faults."""
    time.sleep(dice.uniform(*LOST_S))
    for store in stage.copies:
        stage.make_copy(store)


def note_restore(stage: Stage, store: str, since_s: float) -> None:
    stage.history.add("restore", "ok", store=store, since=since_s)


# --- a database goes back ---------------------------------------------------------------------------------------------


def restore_dump(service: str, stage: Stage, dice: Random) -> None:
    """The tables are replaced while the service runs, and its connections stay."""
    copy = stage.make_copy(service)
    work_on(stage, dice)
    stage.databases[service].restore_in_place(copy.data)
    note_restore(stage, service, copy.since_s)


def restore_dump_stopped(service: str, stage: Stage, dice: Random) -> None:
    """The service is stopped, and its new processes find a new server with an earlier dump."""
    with stage.databases[service].locked_inbox():
        copy = stage.make_copy(service)
    work_on(stage, dice)
    with stage.stopped(service):
        stage.databases[service].restore_on_new_server(copy.data)
        note_restore(stage, service, copy.since_s)


def restore_old_dump(service: str, stage: Stage, dice: Random) -> None:
    """A running service finds a new server with any earlier dump. Other faults may have happened since that."""
    stage.make_copy(service)
    copy = dice.choice(stage.copies[service][:-1] or stage.copies[service])
    stage.databases[service].restore_on_new_server(copy.data)
    note_restore(stage, service, copy.since_s)


def lose_last_commits(service: str, stage: Stage, dice: Random) -> None:
    """A replica of PostgreSQL takes over without the last moment."""
    since_s = time.monotonic()
    copy = stage.databases[service].copy_files()
    time.sleep(dice.uniform(*MOMENT_S))
    stage.databases[service].promote_copy(copy)
    note_restore(stage, service, since_s)


# --- Redis goes back --------------------------------------------------------------------------------------------------


def restore_snapshot(stage: Stage, dice: Random) -> None:
    """Redis returns with a snapshot while all services run. One of them is behind."""
    copy = stage.make_copy("redis")
    with stage.databases[dice.choice(READERS)].locked_effects():
        work_on(stage, dice)
        stage.redis.restore(copy.data)
    note_restore(stage, "redis", copy.since_s)


def restore_snapshot_stopped(stage: Stage, dice: Random) -> None:
    """All services are stopped for the restore, as the manual says. One has stopped earlier, and has not read all."""
    copy = stage.make_copy("redis")
    early = dice.choice(READERS)
    with contextlib.ExitStack() as stops:
        stops.enter_context(stage.stopped(early))
        work_on(stage, dice)
        for service in SERVICES:
            if service != early:
                stops.enter_context(stage.stopped(service))
        stage.redis.restore(copy.data)
        note_restore(stage, "redis", copy.since_s)


def restore_old_snapshot(stage: Stage, dice: Random) -> None:
    """Redis returns with any earlier snapshot. Other faults may have happened since that."""
    stage.make_copy("redis")
    copy = dice.choice(stage.copies["redis"][:-1] or stage.copies["redis"])
    stage.redis.restore(copy.data)
    note_restore(stage, "redis", copy.since_s)


def lose_last_writes(stage: Stage, dice: Random) -> None:
    """A replica of Redis takes over without the last moment."""
    replica = stage.redis.add_replica()
    since_s = time.monotonic()
    replica.command("REPLICAOF", "NO", "ONE")
    time.sleep(dice.uniform(*MOMENT_S))
    stage.redis.fail_over(replica)
    note_restore(stage, "redis", since_s)


def empty_redis(stage: Stage, dice: Random) -> None:
    """Redis loses all its data, and stays so for a while. One service is behind."""
    with stage.databases[dice.choice(READERS)].locked_effects():
        work_on(stage, dice)
        if dice.random() < 0.5:
            stage.redis.master.flush()
        else:
            stage.redis.restart_empty()
    time.sleep(NOTICE_S)
    first_order = stage.number_next_order()
    time.sleep(dice.uniform(*EMPTY_S))
    stage.history.add("empty", "ok", first_order=first_order, events=stage.redis.read_events())
    note_restore(stage, "redis", since_s=0)
    stage.read_problems(expected=f"shop:{NEW_CLUSTER}")


def empty_and_move(stage: Stage, dice: Random) -> None:
    """There is no backup, so a person moves the outboxes to the emptied Redis."""
    empty_redis(stage, dice)
    for service in dice.sample(SENDERS, len(SENDERS)):
        stage.move_outbox(service)
    stage.forget_copies("redis", *SENDERS)  # they belong to another installation, and would need the command again


def empty_and_restore(stage: Stage, dice: Random) -> None:
    """The backup of an emptied Redis arrives after a while."""
    copy = stage.make_copy("redis")
    empty_redis(stage, dice)
    stage.redis.restore(copy.data)
    note_restore(stage, "redis", copy.since_s)


# --- the twins --------------------------------------------------------------------------------------------------------


def crash_database(stage: Stage, dice: Random) -> None:
    database = stage.databases[dice.choice(list(SERVICES))]
    database.stop(crash=True)
    database.start()


def switch_database(stage: Stage, dice: Random) -> None:
    """A replica of PostgreSQL takes over with all commits."""
    database = stage.databases[dice.choice(list(SERVICES))]
    database.stop()
    database.start_as_standby()
    database.promote()


def move_database(stage: Stage, dice: Random) -> None:
    """A database moves to a new server by a dump that has all commits."""
    database = stage.databases[dice.choice(list(SERVICES))]
    database.restore_on_new_server(database.dump_after_stop())


def crash_redis(stage: Stage, dice: Random) -> None:
    stage.redis.master.restart()


def switch_redis(stage: Stage, dice: Random) -> None:
    """A replica of Redis takes over with all writes."""
    replica = stage.redis.add_replica()
    stage.redis.pause_until_copied(replica)
    stage.redis.fail_over(replica)


def trim_topics(stage: Stage, dice: Random) -> None:
    """A person deletes the records that are handled, and then Redis restarts."""
    for topic in ("orders", "invoices"):
        stage.run_command("topic", "trim", topic, "--before", "@10s", "--yes")
    stage.forget_copies(*READERS)  # a database that returned to one would need the deleted records
    stage.redis.master.restart()


def restart_service(stage: Stage, dice: Random) -> None:
    with stage.stopped(dice.choice(list(SERVICES))):
        pass


DATABASE_LOSSES = {
    "dump": restore_dump,
    "stopped-dump": restore_dump_stopped,
    "old-dump": restore_old_dump,
    "last-commits": lose_last_commits,
}
SHOP_LOSSES = [f"{name}-shop" for name in DATABASE_LOSSES]
LOSSES: dict[str, Fault] = {
    **{f"{name}-{service}": partial(cause, service) for name, cause in DATABASE_LOSSES.items() for service in SERVICES},
    "snapshot": restore_snapshot,
    "stopped-snapshot": restore_snapshot_stopped,
    "old-snapshot": restore_old_snapshot,
    "last-writes": lose_last_writes,
    "empty-move": empty_and_move,
    "empty-backup": empty_and_restore,
}
TWINS: dict[str, Fault] = {
    "database-crash": crash_database,
    "database-switch": switch_database,
    "database-move": move_database,
    "redis-crash": crash_redis,
    "redis-switch": switch_redis,
    "trim": trim_topics,
    "restart": restart_service,
}
RESTORES = LOSSES | TWINS
PROBLEMS = {
    **{f"{name}-{service}": f"{service}:{RESTORED}" for name in ("dump", "stopped-dump") for service in READERS},
    **dict.fromkeys(("dump-shop", "stopped-dump-shop"), f"confirmations:{LOST_JOBS}"),
    **dict.fromkeys(("snapshot", "stopped-snapshot", "empty-backup"), f"shop:{RESENT}"),
}
"""For the faults that lose something for certain: the end of the id that the list of problems must have afterwards."""
