"""Routes, queues and confirms the messages of a node. It has no I/O: both drivers run it.

    performer    applies the engine's effects
    receiver     the way in: frames, and their messages to clients and callers
    dispatcher   the way out: routes and queues the messages of local callers
    routing/     who gets a message
    ordering/    what must not overtake: removals, and messages with a token
    responses/   what awaits an answer: confirmations, requests and flushes
    jobs/        keeps each job until a worker has finished it
    buffers/     where a message waits until its peer has acknowledged it

Each of these parts imports only the parts below it.

Most messages of a burst bypass the dispatcher: `Publisher.append` in
`_runtime/operations/publisher.py` adds them to the open batch, using the cached
`routing/target.py`.
"""
