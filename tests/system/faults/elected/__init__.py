"""Faults of the process that is elected to maintain a cluster without workers: `make faults ARGS=--elected`.

clients.py   senders, and services that run their jobs
run.py       kills and freezes the elected one, and writes to the history what Redis holds
checker.py   maintenance, delayed jobs and schedules go on, and nothing is lost
"""
