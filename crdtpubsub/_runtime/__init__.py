"""The driver of a real node: it runs `_protocol` with threads, sockets and a clock.

    runtime            start, stop and fork
    io/                the I/O thread, dialling, addresses, pipes
    storage/           the state directory, and the only thread that touches it
    operations/        what callers do under the lock: memberships, publishing, requests, drain
    core               the lock, transactions, recovery from interrupts
    unread_jobs        the warnings of jobs that expire, or that a closed client has left
    clients/ reports/  queues, messages and watchers; notices and logs
    status, wakeups    whether a call may proceed; whom to wake after the lock is released

Each of these parts imports only the parts below it.
"""
