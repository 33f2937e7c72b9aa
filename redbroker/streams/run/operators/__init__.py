"""The operators that have state or do I/O. `redbroker/streams/declare/stream.py` and `table.py` create them."""
