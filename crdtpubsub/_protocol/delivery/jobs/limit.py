"""Limits the memory of the jobs that this node has published: `Config.jobs_bytes_max`.

The rule: a message that finds the limit reached is sent to nobody until there is room. It waits in
its channel's line, and is then published for its caller, so the calls keep their order.

A confirmed job needs no room: its caller waits for a worker anyway.
"""

from collections import deque
from collections.abc import Iterable
from typing import Final

from crdtpubsub._protocol.delivery.buffers.unsent import Publish, Unsent
from crdtpubsub._protocol.delivery.driver import Driver
from crdtpubsub._protocol.delivery.jobs.post import Post
from crdtpubsub._protocol.delivery.jobs.queue import JobQueue
from crdtpubsub._protocol.delivery.jobs.table import JobTable, describe_queue
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.wire.messages import QueueName
from crdtpubsub.errors import ClosedError, QueueFullError

BACKLOG_SHARE: Final = 1 / 256
"""A queue has a backlog if its jobs take more than this share of the limit."""

CHECK_S: Final = 0.1


class LimitWait(Unsent):
    def __init__(
        self, limit: Limit, message: Outgoing, groups: tuple[str, ...], deadline: float
    ) -> None:
        super().__init__(message)
        self.groups = groups
        self.deadline = deadline
        self._limit = limit

    def stop_waiting(self) -> None:
        self._limit.leave(self)


class Limit:
    def __init__(self, engine: Engine, driver: Driver, post: Post, table: JobTable) -> None:
        self.bytes_max = engine.config.jobs_bytes_max
        self.lines: dict[tuple[str, str], deque[LimitWait]] = {}  # by scope and channel
        self._engine = engine
        self._driver = driver
        self._post = post
        self._table = table

    def is_excess(self, queue: JobQueue, *, is_named: bool) -> bool:
        """Return whether to give a job up, so that its group delays none of the other receivers.

        That happens at half of the limit, which leaves room for the groups that have workers.
        """
        is_full = self._table.published_bytes > self.bytes_max / 2 and self._has_backlog(queue)
        return is_full and self._is_bystander(queue, is_named=is_named)

    def _has_backlog(self, queue: JobQueue) -> bool:
        return queue.size_bytes > BACKLOG_SHARE * self.bytes_max

    def _is_bystander(self, queue: JobQueue, *, is_named: bool) -> bool:
        if queue.has_workers or is_named or queue.route is None:
            return False
        return bool(queue.route.members or queue.route.held or queue.route.hidden)

    def _full_queue(self, message: Outgoing, groups: Iterable[str]) -> JobQueue | None:
        for group in groups:
            queue = self._table.queue(QueueName(message.scope, message.channel, group))
            # A worker that waited for its own group could never make room.
            is_worker = any(worker.node == self._post.me for worker in queue.listed)
            limit_bytes = 2 * self.bytes_max if is_worker else self.bytes_max
            is_full = self._table.published_bytes >= limit_bytes and self._has_backlog(queue)
            if is_full and not self._is_bystander(queue, is_named=group == message.queue):
                return queue
        return None

    def admit(
        self, message: Outgoing, groups: tuple[str, ...], *, can_wait: bool
    ) -> LimitWait | None:
        """Return None if a message may be published now, and otherwise its place in line.

        Raises:
            QueueFullError: the caller cannot wait, or the group has no worker.
        """
        key = message.scope, message.channel
        queue = self._full_queue(message, groups)
        if queue is None and key not in self.lines:
            return None
        if not can_wait or (queue is not None and not queue.has_workers):
            raise self._error(message, queue)
        now = self._post.clock()
        wait = LimitWait(self, message, groups, now + self._engine.config.resume_s)
        self.lines.setdefault(key, deque()).append(wait)
        self._engine.counters["jobs_limit_waits"] += 1
        self._engine.set_alarm(now + CHECK_S)
        return wait

    def _error(self, message: Outgoing, queue: JobQueue | None) -> QueueFullError:
        who = f"channel {message.channel!r}" if queue is None else describe_queue(queue.name)
        cause = "has a backlog" if queue is None or queue.has_workers else "has no worker"
        return QueueFullError(
            f"{who} {cause}, and this node's unfinished jobs have reached Config.jobs_bytes_max "
            f"({self.bytes_max} bytes); nothing was sent: add workers, or publish less"
        )

    def advance(self, publish: Publish) -> None:
        now = self._post.clock()
        for line in [*self.lines.values()]:
            while line:
                wait = line[0]
                message = wait.message
                if self._post.is_closing or message.scope not in self._engine.replication.scopes:
                    wait.error = ClosedError("closed while the job waited; nothing was sent")
                elif (queue := self._full_queue(message, wait.groups)) is None:
                    wait.receipt = publish(message, wait.blockers)
                elif now >= wait.deadline or not queue.has_workers:
                    wait.error = self._error(message, queue)
                else:
                    self._engine.set_alarm(now + CHECK_S)
                    break
                self.leave(wait)
                self._driver.wake(wait)

    def leave(self, wait: LimitWait) -> None:
        key = wait.message.scope, wait.message.channel
        line = self.lines.get(key)
        if line is not None and wait in line:
            line.remove(wait)
            if not line:
                del self.lines[key]
