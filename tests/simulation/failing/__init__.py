"""The referee of work that fails, for jobs and each kind of handler, on virtual time.

The command of `limits` runs it: `python -m tests.simulation.limits FIRST COUNT --kind failing`.
"""
