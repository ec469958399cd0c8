"""Keeps each job until a worker has finished it.

A *job* is a message for one *worker*, a member of a queue group. Three nodes may have it:

    its owner      answers for it: first the publisher's node, and later one that has *adopted* it
    its borrower   the node of the worker to which the owner has *lent* it; this may be the owner
    its keeper     has a *backup*, while no borrower on another node has the job

The rule: an owner forgets a job only when it is finished, given up, or taken by another node.

The states of a job at its owner:

    state     what happens                                  next state
    new       nothing waits, and a worker has no prefetch   lent
              otherwise                                     waiting
    waiting   a worker grants credit                        lent
              its caller stops waiting, or it expires       forgotten
              its group has no worker for too long          given up
    lent      its worker finishes it                        forgotten
              it is refused, or recalled while unread       waiting, or lent to an idle worker
              its run is stopped                            waiting, and redelivered
              its run fails, or its borrower is lost        the same; the second time delayed, and
                                                            the third time given up
    delayed   `RETRY_DELAY_S` pass                          waiting, for an idle worker alone

The path of a job that nothing disturbs:

    owner      `Jobs.submit`        owns it. In a burst, `JobTable.on_sealed` does so afterwards
               `Lender.place`       sends it to a worker as a row of a batch, or lets it wait
               `Lender.review`      demands credit for a waiting job, and then sends it in `Loans`
    borrower   `Borrower.accept`    puts it into the worker's queue, through that client's `Desk`
               `Desk.on_taken`      notes that it runs; this and the next are in `_runtime/clients`
               `Desk.finish`        appends its id to `Borrower.finished`
               `Borrower.on_read`   sends that id in a `LoanReport`, unless a timer is faster
    owner      `Lender.on_report`   forgets it; the next `Sync` drops its backup, if it has one

When an owner closes, it asks the borrowers and the keeper to adopt its jobs. If it is lost, they do
so unasked. Two nodes may then own one job, so a borrower merges the loans by the job's id, and an
owner that returns reclaims its jobs.

A job is marked `redelivered` wherever a run may have begun that no report has covered: when a run
fails or is stopped, when its borrower or owner is lost or silent, and after a dropped record.

The parts, each of which imports only those below it:

    overview    counts and purges jobs, for `crdtpubsub jobs` and the metrics
    service     `Jobs`, the entry for records, timers and changes of peers
    limit       lets publishers wait while the jobs take too much memory
    hand_over   the owner: has its jobs adopted before it closes
    reunion     leaves each job with one owner when a lost node returns
    keeper      keeps the backups of other owners, and adopts jobs
    backups     the owner: gives each job a second node
    lender      the owner: lends new and waiting jobs, and handles the reports
    balance     the owner: recalls unread jobs for other workers
    table       the owner's jobs, and their changes of state
    driver      what these parts need from a real or a simulated node
    borrower    puts loans into the queues of clients, reports on them, and grants credit
    post        sends the records, and tracks which of them a node has confirmed
    queue       the owner's view of its jobs, their workers, and the nodes that have them
    finished    the ids of the latest finished jobs
    job         one job

The records are in `_protocol/wire/messages.py`. They are numbered like messages, so they arrive in
order with those, also across a broken link. If one is dropped, both nodes repeat their state.
"""
