"""The referee of job sets and expiry, together with keys, `unique_until` and `on_failure`, on virtual time.

It has the same parts as `limits`, whose command runs it: `python -m tests.simulation.limits FIRST COUNT --kind sets`.
"""
