"""A program that reads one command per line, and writes one response per line."""

import os
import subprocess
import threading

GIVE_UP_S = 60


class Failed(Exception):
    """The client has reported an error. `name` is its class, type or code."""

    def __init__(self, name: str, text: str = "") -> None:
        super().__init__(f"{name}: {text}")
        self.name = name


class LineProcess:
    """The running program. A response is `ok …`, or `error NAME TEXT`."""

    def __init__(self, words: list[str], env: dict[str, str] | None = None) -> None:
        self._process = subprocess.Popen(
            words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1, env=os.environ | (env or {})
        )

    def ask(self, *words: object) -> list[str]:
        """Send a command, and return the words of the response. Raises Failed."""
        assert self._process.stdin
        print(*words, file=self._process.stdin)
        return self.response()

    def response(self) -> list[str]:
        """Return the words of the next response. Raises Failed."""
        assert self._process.stdout
        give_up = threading.Timer(GIVE_UP_S, self._process.kill)
        give_up.start()
        line = self._process.stdout.readline()
        give_up.cancel()
        state, _, text = line.strip().partition(" ")
        if state != "ok":
            name, _, text = text.partition(" ")
            raise Failed(name, text)
        return text.split()

    def kill(self) -> None:
        """End the program at once, as a crash does."""
        self._process.kill()
        self._process.communicate()
