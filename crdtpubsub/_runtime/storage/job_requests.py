"""Answers a `JobsRequest`: first for the jobs in memory, and then for those in the state directory.

The disk is used in the thread of `SavedJobs`, after a round. So the answer includes the jobs that
this node has just given up, and the jobs that it has just purged are deleted from the disk.
"""

import time
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from pathlib import Path

from msgspec.structs import replace

from crdtpubsub._protocol.delivery.jobs import overview
from crdtpubsub._protocol.wire.messages import (
    InspectReply,
    JobsAction,
    JobsReply,
    JobsRequest,
    QueueRow,
    SavedRows,
)
from crdtpubsub._runtime.core import Core
from crdtpubsub._runtime.storage.job_store import JobStore
from crdtpubsub._runtime.storage.saved_jobs import LOCKED_MAX_S, SavedJobs
from crdtpubsub._util import system
from crdtpubsub._util.system import monotonic
from crdtpubsub.errors import StorageError
from crdtpubsub.names import NodeId


class JobRequests:
    def __init__(self, core: Core, saved_jobs: SavedJobs) -> None:
        self._core = core
        self._saved_jobs = saved_jobs

    def on_request(self, sender: NodeId, request_id: int, request: JobsRequest) -> None:
        """Answer a peer, now or later. Requires the lock."""
        core = self._core
        live = self._answer_from_memory(request)

        def send(reply: JobsReply) -> None:
            core.engine.cluster.send([sender], InspectReply(request_id, reply))

        def send_and_perform(reply: JobsReply) -> None:
            send(reply)
            core.perform()

        def complete() -> None:
            core.transaction(send_and_perform, lambda _: None, self._with_saved(request, live))

        if request.action is JobsAction.LIST_LIVE or not self._saved_jobs.is_on:
            send(live)
        else:
            self._saved_jobs.call_after_round((sender, request_id), complete)

    def answer(self, request: JobsRequest) -> JobsReply:
        """Answer this node itself. Except for `LIST_LIVE`, this blocks on the disk."""

        def operation() -> JobsReply:
            reply = self._answer_from_memory(request)
            self._core.perform()
            return reply

        live = self._core.submit(operation, partial(JobsReply, 0, 0, ()), while_sealed=True)
        return live if request.action is JobsAction.LIST_LIVE else self._with_saved(request, live)

    def _answer_from_memory(self, request: JobsRequest) -> JobsReply:
        core = self._core
        jobs = core.dispatcher.jobs
        core.sender.seal()  # the node owns the jobs of a burst only then
        jobs.borrower.report_finished()
        purged = 0
        if request.action is JobsAction.PURGE_WAITING:
            purged = overview.purge(jobs, request.selection, request.until_us / 1e6)
        jobs.advance()
        rows = overview.live_rows(core.engine, jobs, request.selection)
        live = overview.by_queue(rows, request.rows_max)
        return JobsReply(int(1e6 * monotonic()), purged, tuple(live))

    def _with_saved(self, request: JobsRequest, reply: JobsReply) -> JobsReply:
        changed = reply.changed
        saved = []
        disk_error = ""
        for store in self._saved_jobs.stores():
            try:
                changed += _act(store, request)
                saved.append(SavedRows(_identify(store.path), _rows_of(store, request)))
            except StorageError as error:
                disk_error = str(error)
        if changed and request.action is JobsAction.RETRY:
            self._saved_jobs.watch()
        return replace(reply, changed=changed, saved=tuple(saved), disk_error=disk_error)


def _act(store: JobStore, request: JobsRequest) -> int:
    """Return how many jobs were retried or purged."""
    if request.action is JobsAction.LIST:
        return 0
    summaries = store.summaries(LOCKED_MAX_S)
    selected = [x for x in summaries if overview.is_selected(x.queue, request.selection)]
    if request.action is JobsAction.RETRY:
        return sum([store.retry(x.queue) for x in selected if x.given_up])
    given_up = request.action is JobsAction.PURGE_GIVEN_UP
    until = time.time() - (monotonic() - request.until_us / 1e6)
    return sum([store.purge(x.queue, until, given_up=given_up) for x in selected])


def _rows_of(store: JobStore, request: JobsRequest) -> tuple[QueueRow, ...]:
    rows = [
        QueueRow(x.queue, x.saved, oldest_ms=int(1000 * x.oldest_saved_s), given_up=x.given_up)
        for x in store.summaries(LOCKED_MAX_S)
        if (x.saved or x.given_up) and overview.is_selected(x.queue, request.selection)
    ]
    return tuple(overview.by_queue(rows, request.rows_max))


def _identify(file: Path) -> bytes:
    """Containers that share a volume have different host names and paths, but one kernel."""
    host = system.host_name()
    place = str(file)
    with suppress(OSError):
        status = file.stat()
        place = f"{status.st_dev} {status.st_ino}"
        host = Path("/proc/sys/kernel/random/boot_id").read_text("ascii")
    return blake2b(f"{host} {place}".encode(errors="replace"), digest_size=8).digest()
