"""A model of Redis servers that replicate, with the copy list in their data.

A server's data is the list of all writes that it has applied, so its length is the replication offset. A write is a
number; a `CopyList` is a write, too.

    write ─► master's log ─► Link ─► replica's log ─► acknowledgement, some time later ─► Link.acked

What is modelled, as Redis does it:

- A replica whose data is a part of its master's continues there. Otherwise it receives a copy of everything, and has
  its own data until this copy is complete.
- A master still lists the connection of a replica that has gone.
- A server that is promoted begins a new history of data, with a new replication id.
- A server that restarts has a new run id, and can lack the end of its file.
"""

import random
from dataclasses import dataclass, field
from typing import NamedTuple


class CopyList(NamedTuple):
    """The key that `name_copies.lua` writes."""

    epoch: int = 0
    term: int = 0
    step: int = 0
    replication_id: str = ""
    required: frozenset[str] = frozenset()
    """The copies, with the master."""


NO_LIST = CopyList()


@dataclass(slots=True, eq=False)
class Link:
    """The connection of a replica to its master. Both sides have it, and each can lose it alone."""

    acked: int = 0
    """What the master has received: the replica has so many writes."""
    copying: list[int | CopyList] | None = None
    """The data that the replica is still receiving. It replaces its own."""


@dataclass(slots=True, eq=False)
class Server:
    """One copy of a shard."""

    name: str
    random: random.Random
    wakes_as_master: bool = False
    """A node of a Redis Cluster is a master again after a restart. Others are started without a master."""
    log: list[int | CopyList] = field(default_factory=list)
    copy_list: CopyList = NO_LIST
    """The last one in the log."""
    starts: int = 0
    histories: int = 0
    running: bool = False
    paused: bool = False
    is_master: bool = False
    follows: str = ""
    link: Link | None = None
    """To its master."""
    links: dict[str, Link] = field(default_factory=dict)
    """From its replicas: the newest of each."""
    replication_id: str = ""
    acknowledgements: list[tuple[Link, int]] = field(default_factory=list)
    """Those under way."""

    def __post_init__(self) -> None:
        self.start()

    @property
    def responds(self) -> bool:
        return self.running and not self.paused

    @property
    def run_id(self) -> str:
        return f"{self.name}{self.starts}"

    def start(self) -> None:
        """Start with the data in the file."""
        self.starts += 1
        self.running = True
        self.paused = False
        if not (self.wakes_as_master and self.is_master):
            self.follow("")
        self._begin_history()

    def stop(self, lost_writes: int) -> None:
        """The process is killed, and the end of its file is lost."""
        self.running = False
        if lost_writes:
            self.replace_log(self.log[:-lost_writes])

    def promote(self) -> None:
        """REPLICAOF NO ONE."""
        if not self.is_master:
            self.is_master = True
            self.follows = ""
            self.link = None
            self._begin_history()

    def follow(self, master: str) -> None:
        """REPLICAOF. Without a master, it waits for an order."""
        self.is_master = False
        self.follows = master
        self.link = None
        self.links = {}

    def _begin_history(self) -> None:
        self.histories += 1
        self.replication_id = f"{self.name}:{self.histories}"
        self.links = {}

    def write(self, write: int | CopyList) -> None:
        """Apply a write."""
        self.log.append(write)
        if isinstance(write, CopyList):
            self.copy_list = write

    def replace_log(self, log: list[int | CopyList]) -> None:
        """Replace all data."""
        self.log = log
        self.copy_list = next((each for each in reversed(log) if isinstance(each, CopyList)), NO_LIST)

    def replicate(self, master: Server, *, reachable: bool) -> None:
        """One step of a replica: connect, receive a copy of everything, receive writes, or acknowledge them."""
        chance = self.random.random()
        if not reachable or not master.responds or not (master.is_master or master.link):
            if chance < 0.3:
                self.link = None
        elif self.link is None or master.links.get(self.name) is not self.link:
            self.link = master.links[self.name] = Link()
            self.replication_id = master.replication_id
            if chance < 0.1 or master.log[: len(self.log)] != self.log:
                self.link.copying = list(master.log)
        elif self.link.copying is not None:
            if chance < 0.4:
                self.replace_log(self.link.copying)
                self.link.copying = None
                self.links = {}
        elif chance < 0.5:
            for write in master.log[len(self.log) : len(self.log) + self.random.randint(1, 5)]:
                self.write(write)
        else:
            self.acknowledgements.append((self.link, len(self.log)))
        if self.acknowledgements and reachable and master.responds and chance < 0.7:
            link, offset = self.acknowledgements.pop(0)
            link.acked = max(link.acked, offset)
