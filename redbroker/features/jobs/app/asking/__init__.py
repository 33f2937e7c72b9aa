"""Requests: jobs whose sender waits for the reply, within one time limit.

    caller.py       sends a request and waits, or withdraws it
    redis_clock.py  the clock by which both sides read the time limit
    ../answers.py   the exceptions that are replies, and no failures

A request is a job with `result=` and `expires=`, and with the header `redbroker-request`. With it, a worker
runs it at most once, and stores no dead letter.
"""
