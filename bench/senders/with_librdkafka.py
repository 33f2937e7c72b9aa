"""Sends records through the Kafka port, as clients/serial.py does. Its argument is the address of the broker."""

import sys

from bench.clients.serial import open_sender
from bench.senders import serve

if __name__ == "__main__":
    serve(plain=open_sender(sys.argv[1]))
