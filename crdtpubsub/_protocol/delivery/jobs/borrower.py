"""The node of a worker: queues its loans, reports what becomes of them, and grants credit.

The rule: nothing evicts a job. A loan that finds no room is *refused*, and so are the later ones of
that owner until it has learned of that. So it knows exactly which came back, and keeps their order.

The states of a loan, which is in an `Account` until it is reported:

    state     what happens                                its `LoanReport` lists it as
    new       there is room: it is unread                 accepted, if a caller waits
              there is none, or the client is gone        refused
    unread    a reader takes it: it is running            started, if it runs for long
              it is recalled, or this node closes         returned
              it expires, or is purged                    finished
    running   its run ends                                finished, failed or stopped

An owner with waiting jobs sends a `Demand`. The demands for a worker are served in turn:

    owner      Demand(3 jobs)
    borrower   Credit(1 job)             once the worker has room, or waits within its prefetch
    owner      Loans, Demand(2 jobs)     this ends the credit, whose room was reserved until then

A reader notes a finished job without the lock, and reports such jobs itself every `REPORT_S`. A
timer, the *look*, reports the rest, the jobs that run for long, and the workers that are *behind*.
It also grants the credit that a worker with unread jobs has deferred.
"""

from abc import abstractmethod
from collections import Counter, OrderedDict
from collections.abc import Callable, Collection, Container, Iterable, Sequence
from itertools import chain
from math import inf
from typing import Any, Final

from crdtpubsub._protocol.delivery.jobs.finished import FinishedIds
from crdtpubsub._protocol.delivery.jobs.job import Ending, Job
from crdtpubsub._protocol.delivery.jobs.post import ENTRIES_MAX, Post
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.wire.messages import Credit, Demand, LoanReport, QueueName, Recall
from crdtpubsub.names import NodeId

REPORT_S: Final = 0.002
FEW_DESKS: Final = 4
"""While more desks are busy, a reader may be slow to wake up, and leaves short jobs to the look."""
REFILL_S: Final = 0.001
"""A worker that reads its whole prefetch within this time asks for all of it at once."""
LOOK_S: Final = 0.01
BEHIND_LOOKS: Final = 4
"""A worker is behind if, at its present pace, its unread jobs need more than this many looks."""

CREDIT_S: Final = 1.0
"""How long a credit reserves room, plus round trips. Jobs that come later are still accepted."""
CREDIT_BYTES_MAX: Final = 4 * 1024 * 1024


class Desk:
    """A local client that gets jobs. The drivers implement the abstract methods."""

    def __init__(self, client: str, prefetch: int | None = None) -> None:
        self.client = client
        self.prefetch = prefetch
        self.refill_at = -inf
        self.running: dict[int, Any] = {}  # the jobs that readers have taken; they write it
        # After it takes or finishes a job, a reader calls `Borrower.on_read` unless a look is due
        # for this desk, and `report_at` has yet to come.
        self.is_watched = False
        self.report_at = -inf
        # A reader that begins to wait also calls it while one of these two has a demand.
        self.demands: OrderedDict[Account, Demand] = OrderedDict()
        self.idle_demands: OrderedDict[Account, Demand] = OrderedDict()
        self.credits: dict[Account, tuple[int, float]] = {}  # the reserved room, and its end
        self.reported: set[int] = set()  # the running jobs that were reported as started
        self.started_at: dict[int, float] = {}  # when a look first found each of them running
        self.progress = 0  # jobs finished since the last look
        self.has_misplaced = False  # an owner has lent one of its jobs to another local client

    def can_defer_credit(self, now: float) -> bool:
        """A round of credit costs as much as ten short jobs, so it should free many places."""
        if not self.prefetch:
            return False
        if unread := self.count_unread():
            return 2 * unread > self.prefetch or now < self.refill_at
        # A single reader of short jobs is about to wait, which frees one more place.
        return now < self.refill_at and len(self.running) == 1 and not self.is_idle()

    def count_unread(self) -> int:
        """Return the number of queued messages. Only a desk with a prefetch overrides this."""
        return 0

    @abstractmethod
    def put(self, jobs: Sequence[Job], *, goes_first: bool) -> int:
        """Queue as many of these jobs as fit, in order, and return their number."""

    @abstractmethod
    def take_back(self, ids: Collection[int]) -> list[int]:
        """Remove those of these jobs that are unread, and return their ids."""

    @abstractmethod
    def room(self, size_bytes: int) -> tuple[int, int]:
        """Return how many jobs and bytes to ask for, if the first job has this size."""

    @abstractmethod
    def is_idle(self) -> bool:
        """Return whether a reader would start a further job at once."""


class Account:
    """The loans of one owner and queue to one client."""

    def __init__(self, owner: NodeId, queue: QueueName, client: str, desk: Desk | None) -> None:
        self.owner = owner
        self.queue = queue
        self.client = client
        self.desk = desk  # None if the client was closed already
        self.jobs: dict[int, Job] = {}
        self.finished: list[int] = []  # not reported yet
        self.progress = 0  # jobs finished since the last look
        self.busy_since = -inf  # it has had jobs since then
        self.is_behind = False
        self.is_refusing = False


class Borrower:
    def __init__(self, engine: Engine, post: Post, desk_of: Callable[[str], Desk | None]) -> None:
        self.finished: list[int] = []  # readers append to it without the lock
        self.known_finished = FinishedIds()  # the lender adds those that other nodes report
        self.on_returned: Callable[[NodeId, list[Job]], object] = lambda _owner, _jobs: None
        """Gets the jobs that go back to another node, which this one keeps until that has them."""
        self.yield_job: Callable[[int], bool] = lambda _job_id: True
        """Called if another node lends a job that this node has lent to its own worker. Returns
        whether this node has ceased to own it."""
        self._engine = engine
        self._post = post
        self._desk_of = desk_of
        self._accounts: dict[tuple[NodeId, QueueName, str], Account] = {}
        self._loans: dict[int, tuple[Account, ...]] = {}  # rarely with several owners
        self._to_report: dict[Account, None] = {}
        self._watched_accounts: dict[Account, None] = {}
        self._watched_desks: dict[Desk, None] = {}
        self._look_at = inf
        self._with_credits: dict[Desk, None] = {}
        self._lapse_at = inf
        self._being_queued: tuple[Desk | None, Sequence[int]] = None, ()  # for `recover`
        self._being_recalled: Sequence[int] = ()  # the same

    def _account(self, owner: NodeId, queue: QueueName, client: str) -> Account:
        return self._account_at(self._desk_of(client), owner, queue, client)

    def _account_at(
        self, desk: Desk | None, owner: NodeId, queue: QueueName, client: str
    ) -> Account:
        old = self._accounts.get((owner, queue, client))
        if old is not None and (old.desk is desk or desk is None):
            return old
        self._post.partner(owner)
        account = self._accounts[owner, queue, client] = Account(owner, queue, client, desk)
        account.is_refusing = old is not None and old.is_refusing  # a new client has reused the id
        return account

    def _limit_accounts(self) -> None:
        """Drop the demands and refusals of the owner with the most, if there are too many."""
        if len(self._accounts) > ENTRIES_MAX + len(self._loans):
            owners = Counter([x.owner for x in self._accounts.values() if not x.jobs])
            for owner, _ in owners.most_common(1):
                self.forget_demands(owner)
                self._post.on_overflow(owner)

    def _prune(self, account: Account) -> None:
        if account.jobs or account.is_refusing:
            return
        desk = account.desk
        if desk is not None and (
            account in desk.credits or account in desk.demands or account in desk.idle_demands
        ):
            return
        key = account.owner, account.queue, account.client
        if self._accounts.get(key) is account:
            del self._accounts[key]

    # ---------------------------------------------------------------- loans

    def accept(
        self,
        owner: NodeId,
        queue: QueueName,
        client: str,
        jobs: Sequence[Job],
        *,
        is_member: bool = True,
        wants_answer: bool = False,
        goes_first: bool = False,
    ) -> LoanReport | None:
        """Queue loans for a client. A refusal of this node's own jobs is returned, not sent."""
        desk = self._desk_of(client)
        account = self._account_at(desk, owner, queue, client)
        by_id = {job.id: job for job in jobs}  # a faulty owner may repeat an id
        ids = [*by_id]
        if account.is_refusing:
            self._return_refused(owner, ids)
            return None
        new_jobs = [*by_id.values()]
        are_all_new = self._loans.keys().isdisjoint(ids) and not self.known_finished.has_any(ids)
        if not are_all_new:
            new_jobs = [job for job in new_jobs if not self._merge(account, job)]
        if owner != self._post.me and self._may_have_waited(owner):
            for job in new_jobs:
                job.redelivered = True
        if not is_member or self._post.is_closing:
            desk = None
        self._being_queued = desk, ids
        count = desk.put(new_jobs, goes_first=goes_first) if desk and new_jobs else 0
        taken = by_id if count == len(ids) else {job.id: job for job in new_jobs[:count]}
        now = self._post.clock()
        if desk is not None:
            desk.refill_at = now + REFILL_S
        if not account.jobs:
            account.busy_since = now
        account.jobs.update(taken)
        self._loans.update(dict.fromkeys(taken, (account,)))
        self._being_queued = None, ()
        self._watched_accounts[account] = None
        self.watch(account.desk)
        refused = new_jobs[count].id if count < len(new_jobs) else None
        accepted_count = len(ids) if refused is None else ids.index(refused)
        if not are_all_new:
            self._return_refused(owner, ids[accepted_count:])
            holding_desks = [self._loans[x][0].desk for x in ids if x in self._loans]
            for holding_desk in dict.fromkeys(holding_desks):
                self._return_misplaced(holding_desk)
        if owner == self._post.me:
            return None if refused is None else _refusal(account, refused, is_gone=desk is None)
        self._engine.counters["jobs_received"] += count
        if refused is not None:
            account.is_refusing = True
        if wants_answer or refused is not None:
            self._report(
                account,
                accepted=tuple(ids[:accepted_count]) if wants_answer else (),
                refused=refused,
                is_gone=desk is None,
            )
            self._limit_accounts()
        return None

    def _may_have_waited(self, owner: NodeId) -> bool:
        """Return whether the loans of an owner may have been sent before a long outage."""
        return self.has_just_woken() or self._post.partner(owner).is_outdated

    def _merge(self, account: Account, job: Job) -> bool:
        """Return whether this node has the job already, or has finished it."""
        accounts = self._loans.get(job.id)
        if accounts is None:
            if not self.has_finished(job.id):
                return False
            account.finished.append(job.id)
            self._to_report[account] = None
        elif account not in accounts:
            first = accounts[0]
            holder = self._holder(account.owner, first)
            holder.jobs[job.id] = job
            if holder is not account and holder.desk is not None:
                holder.desk.has_misplaced = True
            self._loans[job.id] = (*[x for x in accounts if x is not holder], holder)
            own = [x for x in accounts if x.owner == self._post.me]
            if own and account.owner != self._post.me and self.yield_job(job.id):
                self._detach(job.id, own[0])
        return True

    def _holder(self, owner: NodeId, like: Account) -> Account:
        """Return an account of another owner for the desk of `like`, which may be closed."""
        account = self._account(owner, like.queue, like.client)
        if account.desk is like.desk:
            return account
        return Account(owner, like.queue, like.client, like.desk)

    def _detach(self, job_id: int, account: Account) -> None:
        account.jobs.pop(job_id, None)
        self._loans[job_id] = tuple([x for x in self._loans[job_id] if x is not account])
        self._prune(account)

    def _return_refused(self, owner: NodeId, ids: Iterable[int]) -> None:
        """A refusal also covers repeated loans, which this node may have already."""
        self._return_unread([x for x in ids if self.has_loan(owner, x)])

    def _return_misplaced(self, desk: Desk | None) -> None:
        """Return a closed desk's unread jobs if some are misplaced: no owner would recall those."""
        if desk is not None and desk.has_misplaced and self._desk_of(desk.client) is not desk:
            self._return_unread([x for x, (first, *_) in self._loans.items() if first.desk is desk])
            desk.has_misplaced = False

    def _return_unread(self, ids: Sequence[int]) -> None:
        self._being_recalled = ids
        self._give_back(self._take_back(ids))
        self._being_recalled = ()

    def on_recall(self, owner: NodeId, recall: Recall) -> None:
        self._collect_finished()
        mine = [x for x in recall.ids if any(a.owner == owner for a in self._loans.get(x, ()))]
        account = self._account(owner, recall.queue, recall.client)
        self._return_unread(mine)
        started = tuple([job_id for job_id in mine if job_id in self._loans])
        self._report(account, started=started, answers_recall=True)

    def _take_back(self, ids: Iterable[int]) -> list[int]:
        by_desk: dict[Desk, set[int]] = {}
        for job_id in ids:
            desk = self._loans[job_id][0].desk
            if desk is not None and job_id not in desk.running:
                by_desk.setdefault(desk, set()).add(job_id)
        return [job_id for desk, unread in by_desk.items() for job_id in desk.take_back(unread)]

    def end(self, ids: Iterable[int], ending: Ending) -> None:
        """Report the jobs whose runs have failed, or were stopped."""
        self._give_back(ids, ending)

    def _give_back(self, ids: Iterable[int], ending: Ending | None = None) -> None:
        """Remove loans, and report them. Without an `ending`, they are unread."""
        by_account: dict[Account, list[Job]] = {}
        for job_id in ids:
            for account in self._loans.pop(job_id, ()):
                by_account.setdefault(account, []).append(account.jobs.pop(job_id))
        for account, jobs in by_account.items():
            returned = tuple([job.id for job in jobs])
            assert account.desk is not None
            account.desk.reported.difference_update(returned)
            for job_id in returned:
                account.desk.started_at.pop(job_id, None)
                if not self._post.is_closing:  # the report may bring the job back at once
                    account.desk.running.pop(job_id, None)
            if account.owner != self._post.me:
                copies = [job.copy() for job in jobs]
                for copy in copies:
                    copy.redelivered |= ending is not None
                    copy.failures += ending is Ending.FAILED
                self.on_returned(account.owner, copies)
            account.is_behind = False  # until the next look
            self._watched_accounts[account] = None
            self.watch(account.desk)
            self._report(
                account,
                returned=returned if ending is None else (),
                failed=returned if ending is Ending.FAILED else (),
                stopped=returned if ending is Ending.STOPPED else (),
            )

    def give_all_back(self) -> None:
        """End all loans, because this node closes."""
        self.report_finished()
        self._give_back(self._take_back(self._loans))
        self._give_back([*self._loans], Ending.STOPPED)

    # ---------------------------------------------------------------- for operators

    def runs(self) -> dict[tuple[QueueName, str], list[float]]:
        """Return when each running job has started, by its queue and its client."""
        now = self._post.clock()
        runs: dict[tuple[QueueName, str], list[float]] = {}
        for job_id, (account, *_) in self._loans.items():
            if (desk := account.desk) is not None and job_id in desk.running:
                started_at = desk.started_at.get(job_id, now)
                runs.setdefault((account.queue, account.client), []).append(started_at)
        return runs

    def discard_unread(self, is_purged: Callable[[Job], bool]) -> int:
        """Report these loans as finished, unless they run. Return their number."""
        ids = [x for x, (account, *_) in self._loans.items() if is_purged(account.jobs[x])]
        discarded = self._take_back(ids)
        for job_id in discarded:
            self.watch(self._loans[job_id][0].desk)  # it has room for others
        self.finished += discarded
        self.report_finished()
        return len(discarded)

    # ---------------------------------------------------------------- changes of the owner

    def loans_of(self, owner: NodeId) -> dict[int, QueueName]:
        self._collect_finished()
        return {
            x: a.queue for x, accounts in self._loans.items() for a in accounts if a.owner == owner
        }

    def adopt(self, owner: NodeId, job_id: int) -> tuple[Job, str] | None:
        """Make this node the owner of a loan; return it with its client, unless another owns it."""
        account = next(x for x in self._loans[job_id] if x.owner == owner)
        job = account.jobs[job_id]
        self._detach(job_id, account)
        if self._loans[job_id]:
            return None
        own = self._holder(self._post.me, account)
        own.jobs[job_id] = job
        self._loans[job_id] = (own,)
        assert own.desk is not None
        own.desk.reported.discard(job_id)
        self._watched_accounts[own] = None
        self.watch(own.desk)
        return job.copy(), account.client

    def mark_redelivered(self, ids: Iterable[int]) -> None:
        for job_id in ids:
            for account in self._loans[job_id]:
                job = account.jobs[job_id]
                job.is_stale = job.redelivered = True

    def has_just_woken(self) -> bool:
        """Return whether owners may have lent this node's jobs elsewhere during its last pause.

        This needs no lock: a reader may wake before the I/O thread.
        """
        clock = self._engine.cluster.clock
        pause_s = max(self._post.clock() - clock.stops_at, clock.recent_pause_s)
        return pause_s > self._engine.config.resume_s / 2

    def has_loan(self, owner: NodeId, job_id: int) -> bool:
        return any(account.owner == owner for account in self._loans.get(job_id, ()))

    def has_accepted(self, job_id: int) -> bool:
        return job_id in self._loans or self.has_finished(job_id)

    def has_finished(self, job_id: int) -> bool:
        return job_id in self.known_finished

    def finished_ids(self) -> tuple[int, ...]:
        self._collect_finished()
        return self.known_finished.in_order()

    def start_over(self, owner: NodeId, lent: Container[int]) -> None:
        """Drop an owner's demands, and the unread loans that it has since given to others."""
        for job_id in self._take_back([x for x in self.loans_of(owner) if x not in lent]):
            accounts = self._loans[job_id]
            self._detach(job_id, next(x for x in accounts if x.owner == owner))
            self._give_back([job_id])
        self.forget_demands(owner)
        for account in [x for x in self._accounts.values() if x.owner == owner and x.desk]:
            assert account.desk is not None
            account.is_behind = False
            account.desk.reported.difference_update(account.jobs)
            self._watched_accounts[account] = None
            self.watch(account.desk)

    def forget_demands(self, owner: NodeId) -> None:
        for account in [x for x in self._accounts.values() if x.owner == owner]:
            account.is_refusing = False
            if (desk := account.desk) is not None:
                for table in (desk.demands, desk.idle_demands, desk.credits):
                    table.pop(account, None)
                self._grant(desk)
            self._prune(account)

    # ---------------------------------------------------------------- reports

    def on_read(self, desk: Desk) -> None:
        """Handle a reader that has taken or finished a job, or that begins to wait."""
        self.watch(desk)
        desk.report_at = self._post.clock() + REPORT_S
        self.report_finished()
        self._grant(desk)

    def has_many_desks(self) -> bool:
        """Needs no lock."""
        return len(self._watched_desks) > FEW_DESKS

    def watch(self, desk: Desk | None) -> None:
        if desk is not None:
            self._watched_desks[desk] = None
            desk.is_watched = True
        if self._look_at == inf:
            self._look_at = self._post.clock() + LOOK_S
            self._engine.set_alarm(self._look_at)

    def _collect_finished(self) -> None:
        count = len(self.finished)
        if not count:
            return
        ids = self.finished[:count]
        self.known_finished.add(ids)
        loans = self._loans
        to_report = self._to_report
        for job_id in ids:
            for account in loans.pop(job_id, ()):
                to_report[account] = None
                account.finished.append(job_id)
                del account.jobs[job_id]
        del self.finished[:count]

    def report_finished(self) -> None:
        """The accounts of one owner share a report, except those that are behind."""
        if not (self.finished or self._to_report):
            return
        self._collect_finished()
        by_owner: dict[NodeId, list[Account]] = {}
        for account in [*self._to_report]:
            if account.is_behind:
                self._report(account)
            else:
                by_owner.setdefault(account.owner, []).append(account)
        for accounts in by_owner.values():
            self._report(*accounts)

    def _report(self, first: Account, *others: Account, **fields: Any) -> None:
        """Of the other accounts, the report has only the finished jobs."""
        accounts = first, *others
        finished = tuple(chain(*[account.finished for account in accounts]))
        if not first.jobs:
            first.is_behind = False
        report = LoanReport(first.queue, first.client, finished, first.is_behind, **fields)
        self._post.send(first.owner, report, since=self._post.clock())
        for account in accounts:
            count = len(account.finished)
            account.progress += count
            if account.desk is not None:
                account.desk.progress += count
            if count and account.jobs:
                self._watched_accounts[account] = None
            account.finished.clear()
            self._to_report.pop(account, None)
            self._prune(account)

    def tick(self, now: float) -> None:
        if now >= self._look_at:
            self._look()
        if now >= self._lapse_at:
            self._lapse_credits(now)
        self._engine.set_alarm(min(self._look_at, self._lapse_at))

    def _look(self) -> None:
        self._look_at = inf
        desks, self._watched_desks = self._watched_desks, {}
        for desk in desks:
            desk.is_watched = False  # first: a reader changes its jobs, and then checks this
        self.report_finished()
        now = self._post.clock()
        for desk in desks:
            desk.started_at = {x: desk.started_at.get(x, now) for x in [*desk.running]}
            # The running job of a fast worker would be outdated before its report arrives. A desk
            # without one needs no further look: its next loan or read asks for that.
            if desk.started_at and desk.progress > len(desk.started_at):
                self.watch(desk)
            else:
                self._report_started(desk)
            desk.progress = 0
            self._grant(desk, may_defer=False)
        accounts, self._watched_accounts = self._watched_accounts, {}
        for account in accounts:
            self._check_pace(account, has_many_desks=len(desks) > FEW_DESKS)

    def _report_started(self, desk: Desk) -> None:
        if not (desk.running or desk.reported):
            return
        running = {*desk.running}
        started: dict[Account, list[int]] = {}
        for job_id in sorted(running - desk.reported):
            for account in self._loans.get(job_id, ()):
                started.setdefault(account, []).append(job_id)
        desk.reported = running
        for account, ids in started.items():
            self._watched_accounts[account] = None
            self._report(account, started=tuple(ids))

    def _check_pace(self, account: Account, *, has_many_desks: bool) -> None:
        # The look has copied `Desk.running` there. A copy for each account would cost too much.
        running = {} if account.desk is None else account.desk.started_at
        unread = len(account.jobs) - len(account.jobs.keys() & running.keys())
        # On a busy node, a look may come before the reader of a new job has woken up.
        wake_s = BEHIND_LOOKS * LOOK_S if has_many_desks and not running else LOOK_S / 2
        is_new = self._post.clock() < account.busy_since + wake_s
        is_behind = unread > BEHIND_LOOKS * account.progress and not is_new
        if unread and not is_behind:  # its worker may get stuck in the next job
            self._watched_accounts[account] = None
            self.watch(account.desk)
        if is_behind != account.is_behind:
            account.is_behind = is_behind
            self._report(account)
        account.progress = 0
        self._prune(account)

    # ---------------------------------------------------------------- credit

    def on_demand(self, owner: NodeId, demand: Demand) -> None:
        account = self._account(owner, demand.queue, demand.client)
        if demand.ends_refusal:
            account.is_refusing = False
        if (desk := account.desk) is not None:
            wanted = desk.idle_demands if demand.needs_idle else desk.demands
            other = desk.demands if demand.needs_idle else desk.idle_demands
            other.pop(account, None)
            if demand.ends_credit:
                desk.credits.pop(account, None)
            # Without `ends_credit`, it has crossed the credit, whose answer will replace it.
            if demand.jobs and account not in desk.credits and self._desk_of(desk.client) is desk:
                wanted[account] = demand
            else:
                wanted.pop(account, None)
            self._grant(desk)
        self._prune(account)
        self._limit_accounts()

    def on_closed(self, desk: Desk) -> None:
        accounts = [*desk.demands, *desk.idle_demands]
        desk.demands.clear()
        desk.idle_demands.clear()
        for account in accounts:
            self._prune(account)
        self._return_misplaced(desk)

    def _grant(self, desk: Desk, *, may_defer: bool = True) -> None:
        if may_defer and desk.demands and desk.can_defer_credit(self._post.clock()):
            self.watch(desk)  # the look grants it at the latest
            return
        while desk.demands:
            account, demand = next(iter(desk.demands.items()))
            jobs, size_bytes = desk.room(demand.size_bytes)
            jobs -= sum([reserved for reserved, _ in desk.credits.values()])
            if jobs <= 0:
                break
            del desk.demands[account]
            jobs = min(jobs, demand.jobs)
            self._send_credit(desk, account, jobs, size_bytes, reserved=jobs)
        if desk.idle_demands and not desk.credits and desk.is_idle():
            account, _ = desk.idle_demands.popitem(last=False)
            self._report_started(desk)  # so that the owner can tell whether more are on their way
            jobs, size_bytes = desk.room(0)
            # Another owner's waiting jobs go before those that may be recalled for this worker.
            self._send_credit(desk, account, max(jobs, 1), size_bytes, reserved=0)

    def _send_credit(
        self, desk: Desk, account: Account, jobs: int, size_bytes: int, *, reserved: int
    ) -> None:
        until = self._post.clock() + CREDIT_S + self._post.answer_s(account.owner)
        desk.credits[account] = reserved, until
        self._with_credits[desk] = None
        self._lapse_at = min(self._lapse_at, until)
        self._engine.set_alarm(until)
        self.report_finished()
        credit = Credit(account.queue, account.client, jobs, size_bytes, desk.is_idle())
        self._post.send(account.owner, credit)

    def _lapse_credits(self, now: float) -> None:
        self._lapse_at = inf
        desks, self._with_credits = self._with_credits, {}
        for desk in desks:
            for account, (_, until) in [*desk.credits.items()]:
                if until > now:
                    self._with_credits[desk] = None
                    self._lapse_at = min(self._lapse_at, until)
                else:
                    del desk.credits[account]
                    self._engine.counters["credits_lapsed"] += 1
                    self._prune(account)
            self._grant(desk)

    def recover(self) -> None:
        desk, ids = self._being_queued
        if desk is not None:  # their owner lends them again
            desk.take_back({job_id for job_id in ids if job_id not in self._loans})
        self._being_queued = None, ()
        self._forget_recalled()
        for account in self._accounts.values():
            for job_id in account.jobs.keys() - self._loans.keys():
                del account.jobs[job_id]
        self._look_at = inf
        for desk in [None, *self._watched_desks]:
            self.watch(desk)

    def _forget_recalled(self) -> None:
        """They may have left their queue without a report. Their owner lends them again."""
        ids = [job_id for job_id in self._being_recalled if job_id in self._loans]
        self._take_back(ids)
        for job_id in ids:
            desk = self._loans[job_id][0].desk
            if desk is None or job_id not in desk.running:
                del self._loans[job_id]
        self._being_recalled = ()


def _refusal(account: Account, job_id: int, *, is_gone: bool) -> LoanReport:
    return LoanReport(account.queue, account.client, refused=job_id, is_gone=is_gone)
