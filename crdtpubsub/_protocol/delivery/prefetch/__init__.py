"""Gives jobs to the workers that are free, for the workers that have a `prefetch`.

The rule: a job that no worker accepts waits at its publisher, in call order. A membership shows
whether its worker has a prefetch. If one has, a publisher sends only what is offered:

    publisher   DEMAND(1 job)               to each node with workers
    worker      OFFER(1 place)              once it is free
    publisher   BATCH(job), DEMAND(0)       the demand answers the offer

A job that finds no place all the same, as after its offer has lapsed, is returned as *busy*, and
waits again.

A *pool* is the workers of one queue group in one channel. For requests, it is all listed members of
the channel, and its group is `NO_GROUP`. A *place* is room for one job in a worker's queue.

    waiting     the publisher's side: demands places, and uses them
    hand_over   sends waiting jobs without an offer, before a flush or a removal
    forwarder   sends waiting jobs to one worker
    pool        the waiting jobs of one pool
    offers      the worker's side: accepts jobs, and offers the free places
    signals     demands and offers, as messages
"""
