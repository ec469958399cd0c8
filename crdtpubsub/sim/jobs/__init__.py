"""Jobs in the simulator. The production code lends, recalls and adopts them.

workload   `JobWork`: random publishers, workers and orderly closes
ledger     accounts for each job and request
worker     a client with a queue, whose readers take simulated time
"""
