"""The referee of `rate` and `max_running`: drawn queues, processes and faults on virtual time.

program.py draws ──► run.py runs it, and writes a `History` ──► checker.py compares that with the promises
"""
