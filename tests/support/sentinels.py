"""A master with two replicas and three Sentinels, as people run them. All keep their role in a configuration file."""

import contextlib
from collections.abc import Callable, Iterator

from redbroker.engine.storage import parse_hash
from tests.support.servers import Server, started, wait_until

NAME = "mymaster"
DOWN_AFTER_MS = 2_000


class Watched:
    """Three copies and their Sentinels. At the start, the master is `nodes[0]`."""

    def __init__(self, nodes: list[Server], sentinels: list[Server]) -> None:
        self.nodes = nodes
        self.sentinels = sentinels
        self.url = f"redis+sentinel://{','.join(each.address for each in sentinels)}/{NAME}"

    def master_of(self, slot: int = 0) -> Server:
        """The master that the first Sentinel names."""
        _, port = self.sentinels[0].command("SENTINEL", "GET-MASTER-ADDR-BY-NAME", NAME)
        return next(node for node in self.nodes if node.port == int(port))

    def replica_of(self, master: Server) -> Server:
        """Another copy."""
        return next(node for node in self.nodes if node is not master)

    def failover(self) -> Server:
        """Run SENTINEL FAILOVER, and return the old master when a replica is promoted."""
        old = self.master_of()
        wait_until(lambda: self.sentinels[0].command("SENTINEL", "FAILOVER", NAME) == b"OK", what="a failover begins")
        wait_until(lambda: self.master_of() is not old, what="a replica is promoted")
        return old

    def healthy(self) -> bool:
        """Whether both replicas are in sync, and each Sentinel knows all processes and has nothing to do."""
        master = self.master_of()
        for sentinel in self.sentinels:
            known = parse_hash(sentinel.command("SENTINEL", "MASTER", NAME))
            listed = [parse_hash(each) for each in sentinel.command("SENTINEL", "REPLICAS", NAME)]
            if (known["flags"], int(known["port"]), known["num-other-sentinels"]) != (b"master", master.port, b"2"):
                return False
            if [(each["flags"], each["master-link-status"]) for each in listed] != [(b"slave", b"ok")] * 2:
                return False
        return all("state=online" in master.info(f"slave{index}") for index in (0, 1))

    def heal(self) -> None:
        """Continue paused servers, restart dead ones, and wait until Sentinel has made them replicas."""
        for node in self.nodes:
            if node.process is not None and node.process.poll() is None:
                node.cont()
            else:
                node.start()
        wait_until(self.healthy, 60, "Sentinel repairs the copies")


def _configure(server: Server, lines: str, *options: str) -> None:
    path = server.directory / "server.conf"
    path.write_text(
        f"port {server.port}\nbind 127.0.0.1\nunixsocket {server.socket_path}\ndir {server.directory}\n"
        f"logfile {server.directory}/log\n{lines}\n"
    )
    server.command_line = [server.binary, str(path), *options]


@contextlib.contextmanager
def watched(
    *options: str, binary: str | None = None, prepare: Callable[[list[Server]], object] = list
) -> Iterator[Watched]:
    """Start them. `prepare` is shown all processes before they start."""
    nodes, sentinels = ([Server(binary=binary) for _ in range(3)] for _ in range(2))
    prepare([*nodes, *sentinels])
    first = f"127.0.0.1 {nodes[0].port}"
    for node in nodes:
        role = "" if node is nodes[0] else f"replicaof {first}"
        _configure(node, f'save ""\nrepl-diskless-sync-delay 0\nrepl-ping-replica-period 1\n{role}', *options)
    for sentinel in sentinels:
        times = f"sentinel down-after-milliseconds {NAME} {DOWN_AFTER_MS}\nsentinel failover-timeout {NAME} 5000"
        _configure(sentinel, f"sentinel monitor {NAME} {first} 2\n{times}", "--sentinel")
    with started(nodes):
        wait_until(lambda: all("state=online" in nodes[0].info(f"slave{index}") for index in (0, 1)), what="replicas")
        with started(sentinels):
            for sentinel in sentinels:  # on a busy machine, it would distrust its clock and wait for 30 s
                sentinel.command("SENTINEL", "DEBUG", "tilt-trigger", "600000")
            found = Watched(nodes, sentinels)
            wait_until(found.healthy, what="the Sentinels know each other")
            yield found
