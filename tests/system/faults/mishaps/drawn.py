"""The mishaps. Each function causes one, and returns when it is over. `dice` draws its target and its length."""

import asyncio
import contextlib
import random
import time
from collections.abc import Callable, Iterator
from dataclasses import replace

from sqlalchemy import NullPool, create_engine

from redbroker import RedBroker
from tests.support.closing_proxy import ClosingProxy
from tests.system.faults.history import read_history
from tests.system.faults.mishaps import shop
from tests.system.faults.mishaps.stage import PROCESSES, Process, Stage, end_at_once

OUTAGES_S = (2, 10, 25, 40, 120)
"""The README's five attempts last for 15 s, a session for 45 s, and the lock of a job for 60 s."""
TAKEOVER_S = 10
"""For so long, a killed process has no successor if others can take its work."""
BEYOND_ATTEMPTS_S = 35
"""Longer than five attempts, also if each runs into the time limit of a statement."""
BURST = 100
CUT_S = 8
KILL_DISTANCE_S = 30


def stop_database(stage: Stage, dice: random.Random) -> None:
    """The database of a service stops or crashes. Sometimes a process of the service is killed meanwhile."""
    service = dice.choice(["orders", "billing", "billing", "shipping", "shipping", "mails"])
    outage_s = dice.choice(OUTAGES_S)
    stage.history.add("mishap", "info", service=service, seconds=outage_s)
    stage.databases[service].stop(crash=dice.random() < 0.5)
    time.sleep(outage_s / 2)
    if dice.random() < 0.3:
        stage.kill(dice.choice(stage.list_processes(service)))
        stage.start(service)
    time.sleep(outage_s / 2)
    stage.databases[service].start()


def fail_databases_over(stage: Stage, dice: random.Random) -> None:
    """The databases crash. Their addresses then lead to standbys, which are read-only until they are promoted."""
    servers = [stage.databases[service] for service in ("billing", "shipping", "mails")]
    for server in reversed(servers):
        server.stop(crash=True)
        server.start_as_standby()
    time.sleep(BEYOND_ATTEMPTS_S)
    for server in servers:
        server.promote()


def migrate(stage: Stage, dice: random.Random) -> None:
    """A migration locks a table, so that all statements on it exceed their time limit."""
    service = dice.choice(["billing", "shipping"])
    stage.history.add("mishap", "info", service=service)
    with create_engine(stage.code[service].database_url, poolclass=NullPool).begin() as db:
        db.exec_driver_sql("LOCK TABLE effects IN SHARE MODE")
        time.sleep(BEYOND_ATTEMPTS_S)


def place_slow_order(stage: Stage, dice: random.Random) -> None:
    """The twin of a migration: the statement of one order exceeds the time limit."""
    with expect_flow(stage):
        stage.place_unusual_order(shop.SLOW_ORDERS)
        time.sleep(BEYOND_ATTEMPTS_S)


def order_for_dead_endpoint(stage: Stage, dice: random.Random) -> None:
    """The twin of a mail server that is away: many mails and labels of one customer fail with the same errors."""
    with expect_flow(stage):
        for _ in range(BURST):
            stage.place_unusual_order(shop.UNREACHABLE_ORDERS)
        time.sleep(BEYOND_ATTEMPTS_S)


@contextlib.contextmanager
def expect_flow(stage: Stage) -> Iterator[None]:
    """Note for the checker that good work must not wait during this block."""
    stage.history.add("flow", "invoke")
    yield
    stage.history.add("flow", "ok")


def stop_mail_server(stage: Stage, dice: random.Random) -> None:
    """The server for mails and labels is away."""
    stage.mail_server.stop()
    time.sleep(dice.choice(OUTAGES_S[:-1]))
    stage.mail_server.start()


def kill_one_of_two(stage: Stage, dice: random.Random) -> None:
    """A process is killed, and the other one of its service must take its work."""
    wait_for_backoff(stage)
    service = dice.choice(["billing", "shipping", "shipping"])
    stage.kill(dice.choice(stage.list_processes(service)), is_timed=True)
    time.sleep(TAKEOVER_S)
    stage.wait_until_ready(stage.start(service))


def kill_service(stage: Stage, dice: random.Random) -> None:
    """All processes of a service are killed, and start again at once."""
    wait_for_backoff(stage)
    service = dice.choice(list(PROCESSES))
    for process in stage.list_processes(service):
        stage.kill(process, is_timed=True)
    for _ in range(PROCESSES[service]):
        stage.start(service)
    time.sleep(TAKEOVER_S)


def wait_for_backoff(stage: Stage) -> None:
    """Wait until a kill is no repeated crash, after which a takeover is slow on purpose."""
    time.sleep(max(0, stage.last_kill_s + KILL_DISTANCE_S - time.monotonic()))


def cut_limited_job(stage: Stage, dice: random.Random) -> None:
    """The twin of a kill: a process loses its connections for a moment, and its job goes on."""
    with take_stock(stage, dice) as (_, proxy):
        proxy.stop()
        time.sleep(CUT_S)
        proxy.start()


def kill_limited_job(stage: Stage, dice: random.Random) -> None:
    with take_stock(stage, dice) as (holder, _):
        stage.kill(holder)


@contextlib.contextmanager
def take_stock(stage: Stage, dice: random.Random) -> Iterator[tuple[Process, ClosingProxy]]:
    """Start a job with a limit in one of two new processes. Yield that one and its proxy, and wait for the job."""
    number = dice.randrange(1_000_000)
    with ClosingProxy(stage.redis.port) as first_proxy, ClosingProxy(stage.redis.port) as second_proxy:
        candidates = {}
        for proxy in (first_proxy, second_proxy):
            code = replace(stage.code["mails"], service="stock", storage_url=f"redis://127.0.0.1:{proxy.port}")
            process = stage.start_code(code)
            stage.wait_until_ready(process)
            candidates[process.name] = (process, proxy)
        time.sleep(TAKEOVER_S)  # until they watch each other
        asyncio.run(send_stocktaking(stage, number))
        holder = wait_for_stocktaking(stage, number, "invoke")
        assert holder, "the job has not started"
        yield candidates[holder]
        wait_for_stocktaking(stage, number, "ok")
        for process in stage.list_processes("stock"):
            stage.stop(process)


async def send_stocktaking(stage: Stage, number: int) -> None:
    app = RedBroker(stage.redis.url)
    function = shop.declare_stocktaking(app, stage.history)
    async with app.sending():
        await function.send(number)


def wait_for_stocktaking(stage: Stage, number: int, step: str) -> str | None:
    """Return the process that notes this step of a job. None if none does, although a lock would have ended."""
    deadline_s = time.monotonic() + shop.STOCK_LOCK_S + shop.STOCKTAKING_S + TAKEOVER_S
    while time.monotonic() < deadline_s:
        time.sleep(1)
        for op in read_history(stage.history_path):
            if (op["f"], op["type"], op.get("number")) == ("stock", step, number):
                return op["by"]
    return None


def drop_connections(stage: Stage, dice: random.Random) -> None:
    """Redis closes some or all of its connections, several times."""
    share = dice.choice([0.3, 1.0])
    for _ in range(3):
        clients = stage.redis.command("CLIENT", "LIST").decode().splitlines()
        for client in clients:
            if dice.random() < share:
                client_id = client.split()[0].removeprefix("id=")
                stage.redis.command("CLIENT", "KILL", "ID", client_id)
        time.sleep(dice.uniform(0, 3))


def restart_proxy(stage: Stage, dice: random.Random) -> None:
    proxy = dice.choice([stage.redis_proxy, stage.worker_proxy])
    proxy.stop()
    time.sleep(dice.choice([0, 3, 10]))
    proxy.start()


def restart_redis(stage: Stage, dice: random.Random) -> None:
    stage.redis.kill()
    time.sleep(dice.choice([0, 3, 10]))
    stage.redis.start()


def restart_worker(stage: Stage, dice: random.Random) -> None:
    if dice.random() < 0.5:
        stage.worker.terminate()
        stage.worker.wait()
    end_at_once(stage.worker)
    time.sleep(dice.choice([0, 3, 10]))
    stage.start_worker()


def start_without_redis(stage: Stage, dice: random.Random) -> None:
    """The web server restarts while Redis is away. It must take orders before Redis is back."""
    stage.redis.kill()
    [web_server] = stage.list_processes("orders")
    stage.kill(web_server)
    stage.wait_until_ready(stage.start("orders"))
    time.sleep(dice.uniform(2, 10))
    stage.redis.start()


def rename_group(stage: Stage, dice: random.Random) -> None:
    """A rolling deploy gives the group of a service a new name."""
    service = dice.choice(list(PROCESSES))
    old_name = stage.code[service].group
    new_name = f"{service}-{dice.randrange(1_000_000)}"
    stage.history.add("mishap", "info", service=service, group=new_name)
    stage.deploy(service, overlap_s=dice.choice([0, 4]), group=new_name, former_group=old_name)


def deploy_sender_first(stage: Stage, dice: random.Random) -> None:
    """Orders have a new type of fee before billing knows it. Then a person runs the only command of the run."""
    fee_types = stage.code["orders"].fee_types + 1
    stage.deploy("orders", fee_types=fee_types)
    time.sleep(dice.uniform(3, 10))
    stage.deploy("billing", overlap_s=dice.choice([0, 4]), fee_types=fee_types)
    repair = stage.run_command("group", "resend-skipped", stage.code["billing"].group, "--yes")
    stage.history.add("repair", "fail" if repair.returncode else "ok", output=repair.stdout + repair.stderr)


def deploy_bug(stage: Stage, dice: random.Random) -> None:
    """A deploy fails on some orders of one customer, and is rolled back. That needs no repair."""
    stage.deploy("orders", has_bug=True)
    with expect_flow(stage):
        time.sleep(BEYOND_ATTEMPTS_S)
    stage.deploy("orders", overlap_s=dice.choice([0, 4]), has_bug=False)


MISHAPS: dict[str, Callable[[Stage, random.Random], None]] = {
    "database": stop_database,
    "database-failover": fail_databases_over,
    "migration": migrate,
    "slow-record": place_slow_order,
    "mail-server": stop_mail_server,
    "dead-endpoint": order_for_dead_endpoint,
    "kill-process": kill_one_of_two,
    "kill-service": kill_service,
    "kill-limited-job": kill_limited_job,
    "short-cut": cut_limited_job,
    "connections": drop_connections,
    "proxy": restart_proxy,
    "redis": restart_redis,
    "worker": restart_worker,
    "start-without-redis": start_without_redis,
    "rename": rename_group,
    "sender-first": deploy_sender_first,
    "bad-deploy": deploy_bug,
}
