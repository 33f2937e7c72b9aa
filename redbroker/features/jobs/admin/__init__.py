"""What operators ask about queues, and their changes. `app/wiring/` and `cli/wiring.py` pass on what the core uses.

queues.py, queue_removal.py               check the permissions, and plan a change; queue_changes.py makes it in Redis
port_changes.py                           asks a worker for such a change
queue_catalog.py, queue_index.py          the name and the builder of each report in the modules *_reports.py
resending.py                              jobs among dead letters
progress.py, trace.py                     jobs in a trace
metrics.py                                what a worker exports about queues
"""
