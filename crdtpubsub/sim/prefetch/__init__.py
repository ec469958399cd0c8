"""Workers with a prefetch in simulated clusters.

worker      a client that has a queue, and takes simulated time for a job
workload    random jobs, requests, flushes, removals, drains and closes
ledger      accounts for each job of the workload
progress    checks that no job waits beside a free worker, and that nothing polls
"""
