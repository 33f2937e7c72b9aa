"""The embedded server: a Valkey or Redis server that RedBroker starts itself, and that stores its data in a folder.

`storage_url = embedded:[DIR]` starts a program of `server_programs.py`. Only processes of the same user can connect to
it, through a unix socket. DIR defaults to `$XDG_DATA_HOME/redbroker` (`~/.local/share/redbroker`), so all terminals use
the same server. Processes share it: the first one starts it, and the last one stops it. If a process is killed, the
server continues to run.

    DIR/valkey.sock       the socket; if DIR is too long for one, a link to it is in the temporary folder
    DIR/valkey.log        the server's log
    DIR/appendonlydir/    the data
    DIR/start.lock        flock: locked while a process starts the server, connects or disconnects
    DIR/alive.lock        flock: locked by the server until it has ended, so no second server writes to the same files

Each process has one connection with the name `redbroker-holder:<pid>`, its presence. CLIENT LIST shows how many
processes use the server. If the connection closes, the server has died.

The processes also let the server free what deleted data needs:

- Disk: the server's own rule is to rewrite an append-only file that has doubled. But a file of records doubles because
  there are more records. Rewriting it frees nothing, and took a sixth of the server's CPU time during a load. Here, the
  rule depends only on the file and the data, so a restart or a second process changes nothing.
- Memory: without jemalloc, the server returns free memory to the system only after SCRIPT FLUSH. That takes up to 0.3 s
  per GB, and the next call of each script loads it again.

These did not make producers faster: one script call per batch, larger socket buffers, memory that is filled in
advance, other sizes of glibc's caches, and rarer garbage collection in Lua.
Huge pages avoid page faults, but need 20 % more CPU time on a virtual machine, whose host must provide them.
"""

import asyncio
import contextlib
import errno
import hashlib
import logging
import os
import subprocess
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from urllib.parse import quote

import anyio

from redbroker.base.errors import ErrorCode
from redbroker.base.periodic import repeat_after
from redbroker.base.unix import IS_UNIX, describe_need_of_unix
from redbroker.engine.redis.connection import CommandRejected, Connection, connected, open_connection
from redbroker.engine.redis.private_files import restrict_files
from redbroker.engine.redis.server_programs import describe_missing_program, find_server_programs
from redbroker.engine.redis.target import Access
from redbroker.engine.storage import Address, StorageError, parse_info

with contextlib.suppress(ImportError):  # Windows: an app imports this module even if it only runs in `app.test()`
    import fcntl

log = logging.getLogger(__name__)

PRESENCE_NAME = "redbroker-holder"
SOCKET = "valkey.sock"
MANIFEST = "appendonly.aof.manifest"
INCOMPLETE_WRITE = "Unexpected end of file reading the append only file"
"""How Redis and Valkey begin this error in their log. Their exit code is the same for all errors."""
SOCKET_PATH_BYTES_MAX = 100
"""sun_path holds 108 bytes on Linux and 104 on macOS, the terminating zero included."""
LOAD_S_MAX = 600.0
"""How long a server may take to load its data, or another process to start it."""
ANSWER_S_MAX = 5.0
"""How long one reply may take. A server that loads its data replies with -LOADING."""
POLL_S = 0.002
FILE_BYTES_FREE = 512 * 1024 * 1024
MEMORY_BYTES_FREE = 256 * 1024 * 1024
"""The server may use twice the disk space and memory that its data needs, and so much more."""
CHECK_S = 5.0
RETRY_S = 600.0
"""How long to wait after a rewrite that failed, for example because the disk is full, and between two SCRIPT FLUSH."""
GLIBC_TUNABLES = "glibc.malloc.mmap_threshold=4194304:glibc.malloc.trim_threshold=67108864"
"""Otherwise, glibc returns the memory of each large command to the system, and every page of the next one costs a page
fault. That took a tenth of the server's CPU time. Blocks of 4 MB and more are apart, so that they grow without a copy:
during an fsync, the server collects what it will append to its file.
"""
EMPTY_BYTES_MAX = 128
"""A server that was killed during its first start leaves a file without keys, which is smaller."""
LEAVE_S_MAX = 10.0
SERVER_ERRORS = (OSError, CommandRejected, StorageError)


class StartFailed(Exception):
    """The server process has ended before it was ready. The text of this exception is the reason, from its log."""


class EmbeddedServer:
    """The server in one folder, used by this process. On Windows, creating it raises `StorageError`."""

    def __init__(self, directory: Path) -> None:
        if not IS_UNIX:
            other_server = "set storage_url (REDBROKER_STORAGE_URL) to a Redis or Valkey server"
            raise _build_error(describe_need_of_unix("The embedded server", otherwise=other_server))
        self.directory = directory
        self.socket = _choose_socket_path(directory)
        self._data_folder = directory / "appendonlydir"
        self._log_file = directory / "valkey.log"
        self._umask = 0o077
        self._presence: Connection | None = None  # shows the server that this process uses it
        self._process: subprocess.Popen[bytes] | None = None  # only if this process has started it
        self._next_flush_s = 0.0

    @property
    def url(self) -> str:
        """The `storage_url` of the running server."""
        return f"unix://{quote(str(self.socket))}"

    async def start(self) -> None:
        """Connect to the server in the folder. Start it if it does not run. Raises `StorageError`."""
        self._prepare_folder()
        async with self._lock_folder():
            presence = await self._connect()
            if presence is None:
                presence = await self._launch()
            self._presence = presence

    async def join(self) -> bool:
        """Connect to the server in the folder if one runs, and return whether it does. Raises `StorageError`."""
        if not os.path.exists(self.directory / SOCKET):  # noqa: ASYNC240 - a local folder
            return False
        self._prepare_folder()
        async with self._lock_folder():
            self._presence = await self._connect()
        return self._presence is not None

    async def watch(self) -> None:
        """Start the server again if it dies, unless another process does. Never returns."""
        await repeat_after("The restart of the embedded server", self._restart, self._wait_for_death)

    async def _wait_for_death(self) -> None:
        if self._presence is not None:
            await self._until_closed(self._presence)
            log.error("The embedded server in %s has died. It is being restarted.", self.directory)

    async def _restart(self) -> None:
        try:
            await self.start()
        except StorageError as failure:
            log.error("%s", failure.message)
            await anyio.sleep(1)

    async def _until_closed(self, presence: Connection) -> None:
        """Wait until the connection `presence` closes, which means that the server has died.

        That is the connection which this process keeps open while it uses the server. Meanwhile, check every few
        seconds whether the server can free disk space or memory.
        """
        delay_s = CHECK_S
        while True:
            with anyio.move_on_after(delay_s):
                await presence.closed.wait()
                return
            with contextlib.suppress(*SERVER_ERRORS):
                self._link_socket()  # in case a program that cleans the temporary folder has removed it
                delay_s = await self.free_deleted()

    async def free_deleted(self) -> float:
        """Let the server free disk space and memory, if it has much more than its data needs.

        Returns the seconds until the next check.
        """
        address = Address(str(self.socket), port=0)
        async with connected(address, Access(), ANSWER_S_MAX) as connection, asyncio.timeout(ANSWER_S_MAX):
            (reply,) = await connection.request(("INFO", "persistence", "memory"), timeout_s=ANSWER_S_MAX)
            info = parse_info(reply)
            dataset_bytes = int(info.get("used_memory_dataset", 0))
            file_bytes = int(info.get("aof_current_size", 0))
            used_bytes = int(info.get("used_memory", 0))
            resident_bytes = int(info.get("used_memory_rss", 0))

            wastes_memory = resident_bytes > 2 * used_bytes + MEMORY_BYTES_FREE
            if wastes_memory and time.monotonic() >= self._next_flush_s:
                self._next_flush_s = time.monotonic() + RETRY_S
                await connection.ask(("SCRIPT", "FLUSH", "SYNC"))  # only this returns free memory to the system

            wastes_disk = file_bytes > 2 * dataset_bytes + FILE_BYTES_FREE
            if not wastes_disk or info.get("aof_rewrite_in_progress") == "1":
                return CHECK_S
            await connection.ask(("BGREWRITEAOF",))  # an error if another process was first
            # If the previous rewrite has failed, this one probably will, too.
            return CHECK_S if info.get("aof_last_bgrewrite_status") == "ok" else RETRY_S

    async def leave(self) -> None:
        """Disconnect. If no other process uses the server, stop it and wait until its data is on disk."""
        presence = self._presence
        self._presence = None
        if presence is None:
            return
        with contextlib.suppress(*SERVER_ERRORS), anyio.move_on_after(LEAVE_S_MAX):
            async with self._lock_folder():
                (clients,) = await presence.request(("CLIENT", "LIST"), timeout_s=LEAVE_S_MAX)
                process_count = clients.count(f" name={PRESENCE_NAME}".encode())
                if process_count == 1:  # each process has one connection with this name, so only this one is left
                    await presence.ask(("SHUTDOWN",))
                    await self._wait_for_exit()
                    self.socket.unlink(missing_ok=True)
                else:
                    # The next process may get the lock before this connection has closed, and must not count it.
                    await presence.ask(("CLIENT", "SETNAME", ""))
        await presence.close()

    async def _wait_for_exit(self) -> None:
        """Wait until the server process has ended. The caller sets a timeout."""
        while self._is_running():  # noqa: ASYNC110 - no event reports the end of a process that is not a child
            await anyio.sleep(POLL_S)
        if self._process is not None:
            self._process.poll()  # otherwise the child stays a zombie

    # --- inside --------------------------------------------------------------------------------------------

    def _prepare_folder(self) -> None:
        """Create the data folder, and hide the server's files from other users.

        Raises `StorageError` if the folder is unusable.
        """
        with self._translate_os_errors():
            self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not os.access(self.directory, os.R_OK | os.W_OK | os.X_OK):
            raise _build_error(f"The data folder {self.directory} is not writable: set another one in storage_url.")
        with self._translate_os_errors():
            self._umask = restrict_files(self.directory)

    @contextlib.contextmanager
    def _translate_os_errors(self) -> Iterator[None]:
        """Raise errors of the operating system as `StorageError`."""
        try:
            yield
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise _build_error(f"The disk of the data folder {self.directory} is full.") from None
            raise _build_error(
                f"The data folder {self.directory} is unusable: {error.strerror}. Set storage_url"
                " (REDBROKER_STORAGE_URL) to your Redis, or to embedded:FOLDER."
            ) from None

    @contextlib.asynccontextmanager
    async def _lock_folder(self) -> AsyncIterator[None]:
        """Lock the folder: only one process at a time starts the server, connects or disconnects."""
        deadline = time.monotonic() + LOAD_S_MAX
        with contextlib.ExitStack() as stack:
            with self._translate_os_errors():
                descriptor = stack.enter_context(open_lock(self.directory / "start.lock"))
            while not lock_file(descriptor):
                if time.monotonic() > deadline:
                    raise _build_error(
                        f"Another process has been starting the server in {self.directory} for too long."
                    )
                await anyio.sleep(POLL_S)
            yield

    async def _connect(self) -> Connection | None:
        """Connect to a running server, and return the connection by which it counts this process as a user.

        Returns None if there is no server. Waits while one loads its data or stops. Raises `StorageError` if it hangs.
        """
        deadline = time.monotonic() + LOAD_S_MAX
        while time.monotonic() < deadline:
            try:
                presence = await _open_presence(self.socket)
            except TimeoutError:
                raise _build_error(
                    f"The embedded server in {self.directory} is running, but has not replied for {ANSWER_S_MAX:.0f} s."
                    f" It is stopped or too busy: see {self._log_file}."
                ) from None
            if presence is not None:
                return presence
            if not self._is_running():
                return None
            await anyio.sleep(POLL_S)  # it is loading its data, or stopping
        raise _build_error(f"The server in {self.directory} does not reply: see {self._log_file}.")

    def _is_running(self) -> bool:
        """Return whether a server process is alive in the folder, which its lock on `alive.lock` shows."""
        with self._translate_os_errors(), open_lock(self.directory / "alive.lock") as descriptor:
            return not lock_file(descriptor)

    async def _launch(self) -> Connection:
        """Start the server with the first program that works, and return the connection to it.

        Raises `StorageError`.
        """
        with self._translate_os_errors():
            _check_manifest(self._data_folder)
        problem = describe_missing_program(self._data_folder)
        for program in find_server_programs(self._data_folder):
            try:
                return await self._start_with_repair(program)
            except StartFailed as failure:
                problem = f"The embedded server in {self.directory} does not start: {failure}"
        raise _build_error(problem)

    async def _start_with_repair(self, program: Path) -> Connection:
        """Start the server. If it refuses its file because the last write is incomplete, remove that write first.

        A crash or a full disk leaves such a file. Most servers must not cut it themselves (`aof-load-truncated`): Redis
        7.0 to 8.8 and Valkey 9.1.0 keep the first half of a transaction in it, and apply that half at a later start.

        Raises `StartFailed` or `StorageError`.
        """
        try:
            return await self._start_process(program)
        except StartFailed as failure:
            if not str(failure).startswith(INCOMPLETE_WRITE):
                raise
        await asyncio.to_thread(self._remove_incomplete_write, program)
        return await self._start_process(program)

    def _remove_incomplete_write(self, program: Path) -> None:
        """Cut the append-only file after its last complete write, with the repair tool that is part of each server.

        The tool inherits the lock on `alive.lock`, so that no server starts beside it. Its output goes to the log.
        """
        manifest_of_last_file = self._data_folder / "repair.manifest"
        with (
            self._translate_os_errors(),
            open_lock(self.directory / "alive.lock") as descriptor,
            self._log_file.open("ab") as output,
        ):
            lock_file(descriptor)
            # The tool gets only the last file, because that of Valkey 9 takes its own snapshots for damaged files.
            last_line = (self._data_folder / MANIFEST).read_text().splitlines()[-1]
            manifest_of_last_file.write_text(f"{last_line}\n")
            subprocess.run(
                ["redis-check-aof", "--fix", manifest_of_last_file],  # with this name, a server is the tool
                executable=program,
                input=b"y\n",
                stdout=output,
                stderr=output,
                pass_fds=(descriptor,),
                check=False,  # the next start shows whether the file is usable
            )
            manifest_of_last_file.unlink()

    async def _start_process(self, program: Path) -> Connection:
        """Start the server process, wait until it has loaded its data, and return the connection to it.

        Raises `StartFailed` if the process ends, or `StorageError`.
        """
        old_log_bytes = self._log_file.stat().st_size if self._log_file.exists() else 0
        process = self._spawn(program)
        self._process = process
        deadline = time.monotonic() + LOAD_S_MAX
        try:
            while time.monotonic() < deadline:
                if process.poll() is not None:
                    raise StartFailed(self._read_last_error(skip_bytes=old_log_bytes))
                with contextlib.suppress(TimeoutError):
                    if presence := await _open_presence(self.socket):
                        return presence
                await anyio.sleep(POLL_S)
            raise _build_error(f"The embedded server in {self.directory} was not ready after {LOAD_S_MAX:.0f} s.")
        except BaseException:
            process.terminate()  # no process is connected, so none would stop it
            raise

    def _spawn(self, program: Path) -> subprocess.Popen[bytes]:
        """Start the server process, and return it without waiting.

        The server inherits the lock on `alive.lock`, and holds it until it ends. That shows other processes that it
        runs.
        """
        with self._translate_os_errors(), open_lock(self.directory / "alive.lock") as descriptor:
            lock_file(descriptor)
            (self.directory / SOCKET).unlink(missing_ok=True)
            self._link_socket(replace=True)
            return subprocess.Popen(
                self._build_command(program),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,  # Ctrl-C must stop only the worker
                umask=self._umask,
                pass_fds=(descriptor,),
                env={"GLIBC_TUNABLES": GLIBC_TUNABLES, **os.environ},
            )

    def _link_socket(self, *, replace: bool = False) -> None:
        """Create a symbolic link with a short path to the server's socket, if its own path is too long for a socket.

        The link is in the temporary folder. While it exists, no other user can create a file with its name.

        With `replace`, another kind of file at this path, such as a stale socket, is removed first. Pass it only if no
        server runs.
        """
        real_socket = self.directory / SOCKET
        if self.socket == real_socket or self.socket.is_symlink():
            return
        if replace:
            self.socket.unlink(missing_ok=True)
        # With `replace`, the server is about to start, so its socket does not exist yet.
        if replace or real_socket.exists():
            with contextlib.suppress(FileExistsError):
                self.socket.symlink_to(real_socket.resolve())

    def _build_command(self, program: Path) -> list[str]:
        """Return the command line that starts the server."""
        options = {
            "port": "0",
            "unixsocket": SOCKET,  # in `dir`
            "unixsocketperm": "700",
            "dir": str(self.directory),
            "logfile": str(self._log_file),
            "always-show-logo": "no",
            "appendonly": "yes",
            "appendfsync": "everysec",
            "aof-load-truncated": "no",  # see _start_with_repair
            "aof-use-rdb-preamble": "no",  # plain commands, which all server programs can read
            "auto-aof-rewrite-percentage": "0",  # see free_deleted
            "rdbcompression": "no",  # compressing took a fifth of the CPU time of a producer's batches
            "no-appendfsync-on-rewrite": "no",
            "save": "",
            "maxmemory-policy": "noeviction",
            "protected-mode": "no",
        }
        command = [str(program)]
        for name, value in options.items():
            command += [f"--{name}", value]
        return command

    def _read_last_error(self, *, skip_bytes: int) -> str:
        """Return the last warning in the server's log, without its date. If there is none, refer to the log.

        The first `skip_bytes` of the log are from earlier starts.
        """
        with contextlib.suppress(OSError):
            new_output = self._log_file.read_bytes()[skip_bytes:]
            lines = new_output.decode(errors="replace").splitlines()[-20:]
            warnings = [line.partition(" # ")[2] for line in lines if " # " in line]
            for warning in reversed(warnings):
                if "bye bye" not in warning and "ready to exit" not in warning:
                    return warning
        return f"see {self._log_file}."


async def _open_presence(socket: Path) -> Connection | None:
    """Open the named connection that each process keeps, so that CLIENT LIST shows how many use the server.

    Returns None if no server runs, or if it is loading its data or stopping. Raises TimeoutError if it does not reply,
    and `StorageError` if the socket belongs to another user.
    """
    try:
        _check_owner(socket)
        with contextlib.ExitStack() as on_error:
            presence = await open_connection(Address(str(socket), port=0), Access(), timeout_s=ANSWER_S_MAX)
            on_error.callback(presence.abort, ConnectionError("not ready"))
            await presence.request(
                ("CLIENT", "SETNAME", f"{PRESENCE_NAME}:{os.getpid()}"), ("PING",), timeout_s=ANSWER_S_MAX
            )
            on_error.pop_all()  # success: keep the connection open
    except TimeoutError:  # a subclass of OSError, which the next clause would hide
        raise
    except OSError, CommandRejected:
        return None
    return presence


def _check_manifest(data_folder: Path) -> None:
    """Raise `StorageError` if the folder has data, but no manifest that lists its files.

    Without it, the server would start empty, and overwrite the files later.
    """
    if (data_folder / MANIFEST).exists():
        return
    if any(file.stat().st_size > EMPTY_BYTES_MAX for file in data_folder.glob("appendonly.*")):
        raise _build_error(
            f"{data_folder} has data, but no appendonly.aof.manifest. fix: restore the whole folder from your backup,"
            " or move it away to start empty."
        )


def _choose_socket_path(directory: Path) -> Path:
    """Return the path that clients connect to: the socket in `directory`, or a link to it if that path is too long."""
    path = directory / SOCKET
    if len(os.fsencode(path)) <= SOCKET_PATH_BYTES_MAX:
        return path
    import tempfile  # a slow import

    name = hashlib.blake2b(os.fsencode(directory.resolve()), digest_size=8).hexdigest()
    return Path(tempfile.gettempdir()) / f"redbroker-{os.geteuid()}-{name}.sock"


def _check_owner(socket: Path) -> None:
    """Reject the socket of another user, whose server could read our data. Raises OSError if there is no socket.

    For a symbolic link, the owner of the link itself is checked, because that user could redirect it after this check.
    """
    if socket.lstat().st_uid != os.geteuid():
        raise _build_error(
            f"The socket {socket} belongs to another user. fix: choose another data folder in storage_url."
        )


@contextlib.contextmanager
def open_lock(path: Path) -> Iterator[int]:
    """Open or create a file for `lock_file`. The lock ends with the block, unless a process has inherited it."""
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def lock_file(descriptor: int) -> bool:
    """Lock a file. Returns False if another process has locked it."""
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _build_error(message: str) -> StorageError:
    return StorageError(ErrorCode.KAFKA_STORAGE_ERROR, message)
