"""Absurd records about jobs through the whole node of `handler.py`.

Here the frames are intact and in order, and the peers have workers. So nearly each record reaches
the tables of the jobs, and many name a job that the node owns, has borrowed, or keeps as a backup.
"""

from collections import Counter
from random import Random
from typing import Final, get_args

from msgspec.structs import replace

from crdtpubsub._protocol.wire import messages as msg
from crdtpubsub.names import NodeId
from tests.fuzz.corpus import EXAMPLES, messages
from tests.fuzz.handler import Attacker, Victim

BLOCK: Final = 3_000
STEP_S: Final = 0.01
KINDS: Final = (*get_args(msg.AboutJobs), msg.Loans, msg.LoanReport, msg.Credit, msg.Batch)


def _about_a_loan(
    record: msg.LoanReport | msg.Credit, victim: Victim, sender: NodeId
) -> msg.Record:
    """Let a record name a worker of its sender that has a loan, if there is one."""
    workers = [worker for worker in victim.jobs.post.partner(sender).workers if worker.loans]
    if not workers:
        return record
    worker = victim.rng.choice(workers)
    if isinstance(record, msg.LoanReport):
        field = victim.rng.choice(("refused", "returned", "failed", "started"))
        job_id = victim.rng.choice([*worker.loans])
        record = replace(record, **{field: job_id if field == "refused" else (job_id,)})
    return replace(record, queue=worker.queue.name, client=worker.client)


def run(seed: int, block: int, inputs: int, examples: int = EXAMPLES) -> Counter[str]:
    """Run one block: create a node, feed it records, and check its state."""
    rng = Random(f"jobs {seed} {block}")
    victim = Victim(rng)
    corpus = messages(seed, examples)
    attacker = Attacker(victim, corpus)
    outcomes: Counter[str] = Counter()
    for number in range(inputs):
        if number % 50 == 0:
            attacker.keep_in()
            for node_id in attacker.node_ids:
                attacker.add_workers(node_id)
            victim.check_jobs()
        record = attacker.bend(rng.choice(corpus[rng.choice(KINDS)]))
        sender = rng.choice(attacker.node_ids)
        if isinstance(record, msg.LoanReport | msg.Credit) and rng.getrandbits(1):
            record = _about_a_loan(record, victim, sender)
        has_passed = attacker.say_in_order(sender, record)
        outcomes["passed the decoder" if has_passed else "refused"] += 1
        victim.live(STEP_S)
    victim.check_all()
    return outcomes + victim.counters + victim.engine.counters
