"""The referee of `rate`, `max_running` and `max_running_per_key`: drawn queues, processes and faults on virtual time.

program.py draws ──► run.py runs it, and writes a `History` ──► checker.py compares that with the promises
"""
