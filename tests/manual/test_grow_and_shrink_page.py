"""grow-and-shrink.md and its script run under traffic. Nothing is lost or doubled, and no process restarts.

The tests take the server and its tools from the PATH; `make test-redis-versions` runs them with the newest ones.
With `-s`, they print the longest wait and the warnings of each step. PARTITION_MB=20 makes the large partition smaller.
"""

import contextlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
import textwrap
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.clusters import is_moving
from tests.support.servers import Server, redis_binary, wait_until
from tests.support.traffic import LARGE_TOPIC
from tests.support.traffic_checker import Traffic

pytestmark = [pytest.mark.long, pytest.mark.needs("redis-server", "redis-cli"), pytest.mark.timeout(1800)]

ROOT = Path(__file__).parents[2]
GUIDES = ROOT / "docs" / "guides"
SCRIPT = "deploy/reshard.sh"
MB = 1_000_000
SMALL_MB = 20
LARGE_MB = int(os.environ.get("PARTITION_MB", "1000"))
WAIT_S_MAX = 2.0
COMMAND_S_MAX = 900
MEMORY_FOLDER = "/dev/shm" if sys.platform == "linux" else None
"""It has the files in which servers keep their slots, because older servers flush these for each slot that moves."""
AWAIT_AGREEMENT = "until redis-cli --cluster check $A > /dev/null; do sleep 1; done\n"
RESTART = "restart as a cluster"
SHARED_MACHINE = """
appendfsync everysec
auto-aof-rewrite-percentage 0
save ""
rdbcompression no
repl-diskless-sync-delay 0
"""
"""Eight servers share one disk and a few cores here. Without these settings, they mostly wait for each other."""


def read_blocks(heading: str, page: str = "grow-and-shrink.md") -> list[str]:
    """Return the code blocks of a section."""
    _, rest = (GUIDES / page).read_text().split(f"# {heading}\n")
    section, _, _ = rest.partition("\n## ")
    return [textwrap.dedent(block) for block in re.findall(r"^ *```\w*\n(.*?)^ *```", section, re.M | re.S)]


@dataclass(frozen=True)
class Moves:
    """The commands that move slots on one kind of server."""

    to_three: str
    to_four: str
    back_to_three: str
    atomic: bool


def choose_moves() -> Moves:
    """Return the commands that the page has for the server on the PATH."""
    banner = subprocess.check_output(["redis-server", "--version"], text=True)
    [(major, minor)] = re.findall(r" v=(\d+)\.(\d+)", banner)
    _, to_three, _ = read_blocks("Grow to three masters")
    _, to_four = read_blocks("Add a master")
    back_to_three, _ = read_blocks("Remove a master")
    blocks = [to_three, to_four, back_to_three]
    if banner.startswith("Valkey"):
        return Moves(*blocks, atomic=True)
    if (int(major), int(minor)) >= (8, 4):
        calls = read_blocks("Move slots on Redis 8.4 or later")
        return Moves(*map(replace_rebalance, blocks, calls), atomic=True)
    spread, empty = read_blocks("Move slots on older servers")
    return Moves(*map(replace_rebalance, blocks, [spread, spread, empty]), atomic=False)


def replace_rebalance(block: str, commands: str) -> str:
    [line] = re.findall(r"^valkey-cli .*\n", block, re.M)
    return block.replace(line, commands)


class Operator:
    """Does what the page says, with a server for each name in it. `cleanup` stops them."""

    def __init__(self, logs: Path, cleanup: contextlib.ExitStack, password: str = "") -> None:
        self._logs = logs
        self._slot_files = cleanup.enter_context(tempfile.TemporaryDirectory(dir=MEMORY_FOLDER))
        [addresses] = read_blocks("Before you begin")
        self._config, _ = read_blocks("Redis for production", page="redis.md")
        self._variables = {"PATH": f"{os.environ['PATH']}:{Path(sys.executable).parent}"}
        if password:
            self._config += f"requirepass {password}\nmasterauth {password}\n"
            self._variables["REDISCLI_AUTH"] = password
        self.servers: dict[str, Server] = {}
        for name in re.findall(r"(\w+)=", addresses):
            server = Server(binary=redis_binary(), password=password)
            cleanup.callback(server.close)
            self.servers[name] = server
            self._variables[name] = server.address
        self._variables["REDBROKER_STORAGE_URL"] = self.servers["A"].url

    def start(self, *names: str, config: str = "") -> None:
        """Start servers with the recommended settings, those for a shared machine, and `config`."""
        for name in names:
            server = self.servers[name]
            config_file = server.directory / "redis.conf"
            config_file.write_text(self._config + SHARED_MACHINE + config)
            server.command_line = [
                server.binary,
                str(config_file),
                *("--port", str(server.port), "--bind", "127.0.0.1", "--unixsocket", server.socket_path),
                *("--dir", str(server.directory), "--logfile", str(self._logs / f"server-{name}.txt")),
                *("--cluster-config-file", f"{self._slot_files}/{name}.conf"),
            ]
            server.start()

    def stop(self, *names: str) -> None:
        for name in names:
            process = self.servers[name].process
            process.terminate()
            process.wait(COMMAND_S_MAX)

    def run(self, commands: str) -> str:
        """Run commands in a shell, and return their output. Each must succeed."""
        result = subprocess.run(
            ["timeout", str(COMMAND_S_MAX), "sh", "-ec", commands],
            cwd=ROOT,
            env=os.environ | self._variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        assert result.returncode == 0, f"{commands}\n{result.stdout[-3000:]}\n{result.stderr}"
        return result.stdout

    def read_error(self, arguments: str, variables: str = "") -> str:
        """Run the script, which must fail, and return its standard error."""
        return self.run(f"! {variables} {SCRIPT} {arguments} 2>&1 >/dev/null")

    def read_slots(self) -> dict[str, set[int]]:
        """Return the slots of each master that has some."""
        names = {server.port: name for name, server in self.servers.items()}
        slots: dict[str, set[int]] = {}
        for first, last, (_, port, *_), *_ in self.servers["A"].command("CLUSTER", "SLOTS"):
            slots.setdefault(names[port], set()).update(range(first, last + 1))
        return slots

    def move(self, commands: str, masters: str, large_bytes: int) -> None:
        """Move slots. Check that these masters share them evenly, and that the large partition has moved."""
        large_slot = self.servers["A"].command("CLUSTER", "KEYSLOT", f"{LARGE_TOPIC}:0")
        before = self.read_slots()
        self.run(commands + AWAIT_AGREEMENT)
        after = self.read_slots()
        shares = {name: len(slots) for name, slots in after.items()}
        assert shares == pytest.approx(dict.fromkeys(masters, 16384 / len(masters)), abs=5)
        [owner] = [name for name, slots in after.items() if large_slot in slots]
        assert large_slot not in before.get(owner, ())
        assert int(self.servers[owner].info("used_memory")) > large_bytes


class Steps:
    """Measures the longest wait of a write in each step."""

    def __init__(self, traffic: Traffic) -> None:
        self._traffic = traffic
        self.longest_waits: dict[str, float] = {}

    @contextlib.contextmanager
    def measure(self, name: str) -> Iterator[None]:
        """After the block, wait until all programs work. Print the longest wait and the new warnings."""
        start_s = time.monotonic()
        earlier_warnings = self._traffic.read_warnings()
        print(f"\n{name}")
        try:
            yield
            self._traffic.wait_for_progress()
        finally:
            for warning, count in (self._traffic.read_warnings() - earlier_warnings).items():
                print(f"    {count} x {warning}")
        waits = self._traffic.read_events()["wait"]
        wait_s, write = max((end_s - begin_s, write) for write, begin_s, end_s in waits if end_s >= start_s)
        self.longest_waits[name] = wait_s
        print(f"    took {time.monotonic() - start_s:.0f} s; longest wait {wait_s:.2f} s ({write})", flush=True)


def can_fail_over(replica: Server) -> bool:
    _, value = replica.command("CONFIG", "GET", "cluster-replica-no-failover")
    return value == b"no"


@pytest.fixture
def cleanup() -> Iterator[contextlib.ExitStack]:
    with contextlib.ExitStack() as stack:
        yield stack


def test_one_server_grows_to_four_masters_and_shrinks_to_three(tmp_path: Path, cleanup: contextlib.ExitStack) -> None:
    cluster_config, take_all_slots = read_blocks("Turn one server into a cluster")
    add_five_servers, _, run_doctor = read_blocks("Grow to three masters")
    add_fourth_master, _ = read_blocks("Add a master")
    _, remove_fourth_master = read_blocks("Remove a master")
    moves = choose_moves()
    large_bytes = MB * (LARGE_MB if moves.atomic else SMALL_MB)

    operator = Operator(tmp_path, cleanup)
    operator.start("A")
    traffic = Traffic(operator.servers["A"].url, tmp_path, large_bytes, cleanup)
    traffic.start()
    steps = Steps(traffic)

    with steps.measure(RESTART):
        operator.stop("A")
        operator.start("A", config=cluster_config)
        assert "[OK] All 16384 slots covered." in operator.run(take_all_slots)
    with steps.measure("add five servers"):
        operator.start("B", "C", "A2", "B2", "C2", config=cluster_config)
        operator.run(add_five_servers)
    with steps.measure("move slots to three masters"):
        operator.move(moves.to_three, "ABC", large_bytes)
        operator.run(run_doctor)
    with steps.measure("add the fourth master"):
        operator.start("D", "D2", config=cluster_config)
        operator.run(add_fourth_master)
    with steps.measure("move slots to the fourth master"):
        operator.move(moves.to_four, "ABCD", large_bytes)
    with steps.measure("empty the fourth master"):
        operator.move(moves.back_to_three, "ABC", large_bytes)
    with steps.measure("remove the fourth master"):
        operator.run(remove_fourth_master)
        operator.stop("D2", "D")
        operator.run(run_doctor)

    traffic.finish_and_check()
    assert [operator.servers[name].info("connected_slaves") for name in "ABC"] == ["1", "1", "1"]
    assert all(can_fail_over(operator.servers[name]) for name in ("A2", "B2", "C2"))
    if moves.atomic:
        slow_steps = {name for name, wait_s in steps.longest_waits.items() if wait_s > WAIT_S_MAX}
        assert slow_steps <= {RESTART}, f"nothing is lost or doubled, but writes have waited: {steps.longest_waits}"


def test_a_server_with_a_replica_and_a_password_grows(tmp_path: Path, cleanup: contextlib.ExitStack) -> None:
    """These servers also keep the default with which an emptied master becomes a replica of another one."""
    cluster_config, take_all_slots = read_blocks("Turn one server into a cluster")
    cluster_config += "cluster-allow-replica-migration yes\n"
    write_without_replica, wait_for_replicas = read_blocks("If the server has a replica or Sentinel")
    add_five_servers, _, _ = read_blocks("Grow to three masters")
    add_fourth_master, _ = read_blocks("Add a master")
    _, remove_fourth_master = read_blocks("Remove a master")
    moves = choose_moves()

    operator = Operator(tmp_path, cleanup, password="secret")
    master = operator.servers["A"]
    replica = operator.servers["A2"]
    operator.start("A")
    operator.start("A2", config=f"replicaof 127.0.0.1 {master.port}")
    wait_until(lambda: "state=online" in master.info("slave0"))
    traffic = Traffic(master.url, tmp_path, SMALL_MB * MB, cleanup)
    traffic.start()
    steps = Steps(traffic)

    with steps.measure("detach the replica"):
        operator.run(write_without_replica)
        operator.stop("A2")
        shutil.rmtree(replica.directory)
        replica.directory.mkdir()
    with steps.measure(RESTART):
        operator.stop("A")
        operator.start("A", config=cluster_config)
        operator.run(take_all_slots)
    with steps.measure("grow to four masters"):
        operator.start("B", "C", "D", "A2", "B2", "C2", "D2", config=cluster_config)
        operator.run(add_five_servers + wait_for_replicas + moves.to_three + AWAIT_AGREEMENT)
        operator.run(add_fourth_master + moves.to_four + AWAIT_AGREEMENT)
    with steps.measure("shrink to three masters"):
        # While the emptied servers load the data of their new master, the script says to run it again.
        resume = f"{SCRIPT} resume-failover $A"
        back_to_three = moves.back_to_three.replace(resume, f"until {resume}; do sleep 1; done")
        operator.run(back_to_three + remove_fourth_master)
        operator.stop("D2", "D")

    traffic.finish_and_check()


def test_failovers_resume_only_when_the_replica_has_caught_up(tmp_path: Path, cleanup: contextlib.ExitStack) -> None:
    cluster_config, take_all_slots = read_blocks("Turn one server into a cluster")
    operator = Operator(tmp_path, cleanup)
    master = operator.servers["A"]
    replica = operator.servers["A2"]
    operator.start("A", "A2", config=cluster_config)
    operator.run(take_all_slots + f"{SCRIPT} add-replica $A2 $A; {SCRIPT} pause-failover $A")
    replica.command("CLIENT", "PAUSE", 60_000, "WRITE")  # it applies nothing that its master sends
    wait_until(lambda: master.command("SET", "key", "value"))

    with ThreadPoolExecutor() as threads:
        resuming = threads.submit(operator.run, f"{SCRIPT} resume-failover $A")
        with pytest.raises(TimeoutError):
            resuming.result(timeout=3)
        assert not can_fail_over(replica)
        replica.command("CLIENT", "UNPAUSE")
        resuming.result()
    assert can_fail_over(replica)
    assert replica.command("DBSIZE") == 1


def test_failovers_resume_whatever_the_roles_and_name_the_rest(tmp_path: Path, cleanup: contextlib.ExitStack) -> None:
    cluster_config, take_all_slots = read_blocks("Turn one server into a cluster")
    operator = Operator(tmp_path, cleanup)
    servers = operator.servers
    operator.start("A", "A2", "B", "B2", config=cluster_config)
    operator.run(take_all_slots + f"{SCRIPT} add-master $B $A")
    operator.run(f"{SCRIPT} add-replica $B2 $B; {SCRIPT} add-replica $A2 $A")
    servers["A2"].command("CLUSTER", "FAILOVER", "TAKEOVER")
    wait_until(lambda: servers["A"].info("master_link_status") == "up")
    wait_until(lambda: servers["B2"].address in servers["A"].command("CLUSTER", "NODES").decode())
    operator.run(f"{SCRIPT} pause-failover $A")
    assert not can_fail_over(servers["A"])

    operator.stop("B")
    assert f"{servers['B2'].address}: failover is STILL PAUSED" in operator.read_error("resume-failover $A")
    assert [can_fail_over(servers[name]) for name in ("A", "A2", "B2")] == [True, True, False]


def test_move_slots_fails_if_the_move_is_cancelled(tmp_path: Path, cleanup: contextlib.ExitStack) -> None:
    if "move-slots" not in choose_moves().to_three:
        pytest.skip("needs Redis 8.4")
    cluster_config, take_all_slots = read_blocks("Turn one server into a cluster")
    operator = Operator(tmp_path, cleanup)
    operator.start("A", "B", config=cluster_config + "rdb-key-save-delay 60000000\n")
    operator.run(take_all_slots + f"{SCRIPT} add-master $B $A")
    wait_until(lambda: operator.servers["A"].command("SET", "key", "value"))

    with ThreadPoolExecutor() as threads:
        moving = threads.submit(operator.read_error, "move-slots 1 16383 $B")
        wait_until(lambda: is_moving(operator.servers["B"]))
        operator.servers["B"].command("CLUSTER", "MIGRATION", "CANCEL", "ALL")
        assert "have NOT moved" in moving.result()


def test_the_script_names_each_mistake_and_its_fix(tmp_path: Path, cleanup: contextlib.ExitStack) -> None:
    cluster_config, take_all_slots = read_blocks("Turn one server into a cluster")
    operator = Operator(tmp_path, cleanup, password="secret")
    operator.start("A", "A2", "B", "B2", config=cluster_config)
    operator.start("C")
    operator.run(take_all_slots + f"{SCRIPT} add-replica $A2 $A")
    slots = operator.read_slots()

    assert "usage:" in operator.run(f"{SCRIPT} --help")
    for arguments, expected in {
        "": "usage:",
        "grow $A": "there is no command grow",
        "add-master $B": "add-master takes 2 argument(s), but has got 1",
        "add-master $C $A": "fix: restart it with cluster-enabled yes",
        "add-master $D $A": "fix: start it",
        "add-master $A2 $A": "a new server must have no keys, and be in no cluster",
        "add-replica $B $A2": "is a replica; fix: name a master",
        "take-slots $A2": "is in a cluster with other servers",
        "remove $A $A2": "a master must first give away all its slots",
        "move-slots 0 10 $A": "slots 0-10 have NOT moved",
    }.items():
        assert expected in operator.read_error(arguments), arguments
    assert "REDISCLI_AUTH" in operator.read_error("id $A", variables="REDISCLI_AUTH=wrong")
    assert "is not installed" in operator.read_error("id $A", variables="CLI=missing-cli")
    assert "does not reply" in operator.read_error("take-slots $D", variables="PATIENCE_S=1")
    assert operator.read_slots() == slots

    operator.servers["B2"].command("CONFIG", "SET", "masterauth", "wrong")
    assert "check its setting masterauth" in operator.read_error("add-replica $B2 $A", variables="PATIENCE_S=5")
    operator.stop("A2")
    assert f"{operator.servers['A2'].address}: failover is NOT paused" in operator.read_error("pause-failover $A")


def test_a_new_master_can_receive_slots_at_once(tmp_path: Path, cleanup: contextlib.ExitStack) -> None:
    """A server that has just joined rejects keys for some seconds. A move would then stop, and leave its slot open."""
    cluster_config, take_all_slots = read_blocks("Turn one server into a cluster")
    operator = Operator(tmp_path, cleanup)
    operator.start("A", "B", config=cluster_config)
    operator.run(take_all_slots)
    time.sleep(2)  # only after this time does a server notice that it is alone
    operator.run(f"{SCRIPT} add-master $B $A")
    assert b"cluster_state:ok" in operator.servers["B"].command("CLUSTER", "INFO")
