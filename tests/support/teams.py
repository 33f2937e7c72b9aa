"""A cluster for several teams, and the commands of its users."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.support.certificates import Authority
from tests.support.command import Result, command
from tests.support.secure_servers import PASSWORDS, SecureServers
from tests.support.secure_workers import secure_workers
from tests.support.servers import Server
from tests.support.tokens import Issuer


@dataclass
class Commands:
    """Runs commands with some words before and after them."""

    before: tuple[str, ...] = ()
    after: tuple[str, ...] = ()

    def __call__(self, line: str, *more: str) -> Result:
        return command(*self.before, *line.split(), *more, *self.after)

    def out(self, line: str, *more: str) -> str:
        """The output of a command that must succeed."""
        result = self(line, *more)
        assert result.code == 0, result
        return result.out

    def json(self, line: str, *more: str) -> Any:
        result = self(line, *more, "--format", "json")
        assert result.code == 0, result
        return result.json

    def error(self, line: str, *more: str) -> str:
        """The error of a command that must fail."""
        result = self(line, *more)
        assert result.code in (1, 2), result
        return " ".join(result.err.split())


@dataclass
class Teams:
    """`redis` runs commands with the password of Redis."""

    folder: Path
    storage: Server
    servers: SecureServers

    @property
    def redis(self) -> Commands:
        return Commands(after=("--storage", self.storage.url))

    def file(self, name: str, text: str) -> str:
        """Write a file, and return its path."""
        (self.folder / name).write_text(text)
        return str(self.folder / name)

    def user(self, name: str, *options: str, password: str = "", address: str = "") -> Commands:
        """The commands of a user who has a password, and the certificate of the CA."""
        file = self.file(f"{name}-{password}.password", f"{password or PASSWORDS[name]}\n")
        login = ("--user", name, "--password-file", file, *options)
        trust = () if "plaintext" in address else ("--ca-file", str(self.servers.authority.ca))
        return Commands(("--bootstrap-server", address or self.servers.addresses["sasl_ssl"], *login, *trust))

    def bury(self, dead: str, origin: str, count: int = 1) -> None:
        """Write dead letters that came from the topic `origin`."""
        headers = ["attempt=3", f"origin={origin}/0/9/1700000000000", "group=billing", "cause=ValueError: no"]
        lines = self.file("letters", "".join(f"k{number}:v{number}\n" for number in range(count)))
        self.redis.out(f"produce {dead} -p 0 -k : --file {lines}", *(f"-Hredbroker-{each}" for each in headers))


@contextmanager
def running_teams(folder: Path) -> Iterator[Teams]:
    """`admin` is a super user. `alice` may do everything with names that begin with `a.`, and `bob` with `b.`."""
    with (
        Server() as storage,
        Issuer() as issuer,
        secure_workers(storage.url, Authority(folder), issuer, 1, allow_everyone_if_no_acl_found="false") as servers,
    ):
        teams = Teams(folder, storage, servers)
        for name in ("alice", "bob"):
            names = f"{name[0]}.*"
            teams.user("admin").out(f"acl add {name} -o all --topic {names} --group {names} --transactional-id {names}")
        yield teams
