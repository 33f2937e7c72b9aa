"""A shop, billing and a ledger, whose databases and Redis go back in time, one at a time and under traffic.

orders.py    what the number of an order says
services.py  the three services, with default options
main.py      the program of their processes
stores.py    a PostgreSQL and a Redis that can return to a copy
stage.py     the servers and processes of a run
drawn.py     the faults, and their twins that lose nothing
checker.py   what must be true at the end
run.py       one run
"""
