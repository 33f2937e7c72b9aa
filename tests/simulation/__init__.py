"""The real engine, scripts and SDK under faults, on virtual time: `make simulate`.

    nemesis ─► processes ─► network ─► redis        all in one thread, so a seed repeats a whole run
                   └─ the clients of tests/system/faults, and those of jobs ─► history ─► checkers

Nothing in `redbroker/` knows of it: it connects to a `redis://` URL as always.
"""
