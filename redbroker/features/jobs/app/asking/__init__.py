"""The caller's side of requests. `../replying` has the other one, and docs/internals/jobs.md draws both.

caller.py         sends one request, waits within its time limit, and decodes the reply
link.py           what a process has in Redis for the requests to one queue: it sends and receives them in batches
redis_clock.py    the clock by which both sides read the time limit
../answers.py     the exceptions that are replies, and no failures
"""
