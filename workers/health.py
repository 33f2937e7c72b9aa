"""The health check of the container. The exit code is 0 if the worker accepts clients (`/readyz` returns 200).

Docker runs it every few seconds as `python -I -S workers/health.py`, which loads only built-in modules. Importing
RedBroker needs ten times as much CPU time, and exceeded the timeout on busy machines. So REDBROKER_HTTP_HOST,
REDBROKER_HTTP_PORT and REDBROKER_HTTP_TLS are read from the environment.
"""

import os
import socket
import sys


def is_healthy(probe: str = "readyz") -> bool:
    """Return whether the worker returns 200 for this probe within two seconds."""
    host = read_setting("HTTP_HOST")
    address = "127.0.0.1" if host in ("", "0.0.0.0", "::") else host
    try:
        port = int(read_setting("HTTP_PORT"))
        with wrap_in_tls(socket.create_connection((address, port), timeout=2)) as connection:
            connection.sendall(f"GET /{probe} HTTP/1.0\r\n\r\n".encode())
            return b" 200 " in connection.makefile("rb").readline()
    except OSError:
        return False


def read_setting(name: str) -> str:
    """Return the variable `REDBROKER_<name>` as workers read it: without the quotes and comment of an `.env` file."""
    value = os.environ.get(f"REDBROKER_{name}", "")
    uncommented = value.partition(" #")[0]
    return uncommented.strip("\"' \r\n")


def wrap_in_tls(connection: socket.socket) -> socket.socket:
    """Use TLS if the worker does. The certificate is not verified, because the worker is in the same container."""
    if read_setting("HTTP_TLS").lower() not in ("1", "true", "t", "yes", "y", "on"):
        return connection
    import ssl  # slow

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context.wrap_socket(connection)


if __name__ == "__main__":
    sys.exit(not is_healthy(*sys.argv[1:2]))
