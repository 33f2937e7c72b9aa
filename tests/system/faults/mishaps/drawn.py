"""The mishaps. Each function causes one, and returns when it is over. `dice` draws its target and its length."""

from __future__ import annotations

import random
import time
from collections.abc import Callable

from tests.system.faults.mishaps.stage import PROCESSES, Stage, end_at_once

OUTAGES_S = (2, 10, 25, 40, 120)
"""The README's five attempts last for 15 s, a session for 45 s, and the lock of a job for 60 s."""
TAKEOVER_S = 10
"""For so long, a killed process has no successor if others can take its work."""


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


def stop_mail_server(stage: Stage, dice: random.Random) -> None:
    stage.mail_server.stop()
    time.sleep(dice.choice(OUTAGES_S[:-1]))
    stage.mail_server.start()


def kill_one_of_two(stage: Stage, dice: random.Random) -> None:
    """A process is killed, and the other one of its service must take its work."""
    service = dice.choice(["billing", "shipping", "shipping"])
    stage.kill(dice.choice(stage.list_processes(service)), is_timed=True)
    time.sleep(TAKEOVER_S)
    stage.wait_until_ready(stage.start(service))


def kill_service(stage: Stage, dice: random.Random) -> None:
    """All processes of a service are killed, and start again at once."""
    service = dice.choice(list(PROCESSES))
    for process in stage.list_processes(service):
        stage.kill(process, is_timed=True)
    for _ in range(PROCESSES[service]):
        stage.start(service)
    time.sleep(TAKEOVER_S)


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


MISHAPS: dict[str, Callable[[Stage, random.Random], None]] = {
    "database": stop_database,
    "mail-server": stop_mail_server,
    "kill-process": kill_one_of_two,
    "kill-service": kill_service,
    "connections": drop_connections,
    "proxy": restart_proxy,
    "redis": restart_redis,
    "worker": restart_worker,
    "start-without-redis": start_without_redis,
    "rename": rename_group,
    "sender-first": deploy_sender_first,
}
