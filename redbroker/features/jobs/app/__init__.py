"""Jobs in an app: declares queues, sends jobs, and runs them.

declaring   declarations.py ──► queue.py ──► function.py, worker.py. Their options: options.py, checked_options.py
sending     queue.py ──► send_batches.py, or waiting_jobs.py for later ──► sent_job.py, job_results.py
running     part.py starts a runner.py for each queue, which connects these parts:

    the topic ──► fetcher.py: locks jobs ──► locks.py, locked_partition.py: renew and acknowledge them
                       └──► dispatcher.py, start_rule.py ──► executor.py ──► job_processor.py ──► the function
                                                                                   └──► endings.py

committed_jobs.py  asks the inbox of a function with `inbox=` before a job fails for good
scheduler.py   sends the jobs of schedules
duplicates.py  `unique` keys, with followers.py
lending/       a job that waits for the result of another one lends its slot
limits/        `rate`, `max_running` and `max_running_per_key`
outages/       jobs that wait for the end of an outage
processes/     the children for `own_process=True`, which own_process.py uses
sets/          job sets: many jobs, and then a final one
values/        how arguments and results are stored

docs/internals/jobs.md draws the life of a job.
"""
