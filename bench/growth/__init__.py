"""The table of growth: the factor by which the CPU time of an operation grows if there is ten times as much of a thing.

stage.py     a worker and a client on one Valkey, and their CPU time
rows.py      the things that grow, and one declaration per operation
running.py   measures them, as workloads of `python -m bench --only growth`
"""
