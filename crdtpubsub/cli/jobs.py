"""`crdtpubsub jobs`: list, retry and purge the jobs of the queue groups.

The command asks every node for its jobs, and for those in its state directory. It reads the
directory of its own host too, where no node may run. Nodes that share a directory count it once.

A purge spares the jobs that are published after the first answer of each node. It is repeated until
it finds nothing, because a job may be on its way from a node that is purged later to one that was
purged earlier.
"""

import argparse
import asyncio
from contextlib import suppress
from typing import Any, Final

from crdtpubsub import Node, StorageError
from crdtpubsub._api.for_integrations import finds_peers, runtime_of, with_round_trips
from crdtpubsub._api.for_integrations.survey import survey_jobs
from crdtpubsub._protocol.delivery.jobs.overview import by_queue, is_selected
from crdtpubsub._protocol.wire.messages import (
    OTHER_QUEUES,
    JobsAction,
    JobsReply,
    JobsRequest,
    QueueName,
)
from crdtpubsub._runtime.storage.job_store import existing_stores
from crdtpubsub.cli.cluster_options import expects_peers
from crdtpubsub.cli.options import Subparsers, valid_name
from crdtpubsub.cli.output import duration, notify, plural, print_json, print_line, table
from crdtpubsub.cli.peer_waits import patience_s, wait_for_peers
from crdtpubsub.cli.peer_warnings import omitted_nodes, running_peers
from crdtpubsub.cli.scopes import add_scope
from crdtpubsub.cli.session import Session, joined
from crdtpubsub.cli.verbs import add_verb
from crdtpubsub.names import DEFAULT_SCOPE, NodeId

PURGES: Final = {"waiting": JobsAction.PURGE_WAITING, "given-up": JobsAction.PURGE_GIVEN_UP}
PURGE_PAUSE_S: Final = 0.2
"""How long the jobs that are between two nodes get to arrive, besides round trips."""

Replies = dict[NodeId, JobsReply]


def add_parser(subparsers: Subparsers) -> None:
    parser = add_verb(
        subparsers, "jobs", _run,
        summary="list, retry or purge the jobs of the queue groups",
        description="For each queue group, show how many jobs wait, run and were given up, the age "
        "of the oldest unfinished one, and how long each worker has had its job. This includes the "
        "saved jobs of this host, and of each host on which a node runs. Without CHANNEL and "
        "--scope, it covers all scopes. The exit code is 1 if a node does not answer, or a state "
        "directory cannot be used.",
        examples="jobs\njobs mail --json\njobs mail --retry\n"
        "jobs mail --queue senders --purge waiting",
    )  # fmt: skip
    parser.add_argument(
        "channel", metavar="CHANNEL", nargs="?", type=valid_name, help="only this channel"
    )
    parser.add_argument("--queue", type=valid_name, metavar="GROUP", help="only this queue group")
    actions = parser.add_mutually_exclusive_group()
    actions.add_argument(
        "--retry", action="store_true",
        help="let the jobs that were given up wait for a worker again, with three new attempts",
    )  # fmt: skip
    actions.add_argument(
        "--purge", choices=[*PURGES],
        help="delete the waiting or the given-up jobs of one group. This needs CHANNEL and "
        "--queue. Jobs that run, or are published meanwhile, stay",
    )  # fmt: skip
    add_scope(parser)


async def _run(session: Session) -> int:
    args = session.args
    if args.purge and not (args.channel and args.queue):
        args.verb.error("--purge needs a CHANNEL and --queue")
    scope = args.scope or (DEFAULT_SCOPE if args.channel else "")
    selection = QueueName(scope, args.channel or "", args.queue or "")
    async with joined(session) as node:
        if expects_peers(args) or await finds_peers(node):
            await wait_for_peers(node, session, needed=False)
        peers = {NodeId(peer.node): peer.name for peer in node.peers() if peer.linked}
        request = JobsRequest(JobsAction.RETRY if args.retry else JobsAction.LIST, selection)
        replies = await survey_jobs(node, request, patience_s(args, node))
        problems = _problems(node, peers, replies)
        if args.purge:
            purged, replies = await _purge(node, args, selection, replies)
            problems |= _problems(node, peers, replies)
            _show_count("purged", purged, as_json=args.json)
        elif args.retry:
            _show_count("retried", _changed(replies), as_json=args.json)
        else:
            _show_queues(_queues(replies, peers), as_json=args.json)
        _warn_of_other_environments(node, selection)
    for problem in sorted(problems):
        notify(f"jobs: {problem}, so the result may be incomplete")
    return 1 if problems or (expects_peers(args) and not peers) else 0


def _problems(node: Node, asked: dict[NodeId, str], replies: Replies) -> set[str]:
    silent = {*omitted_nodes(node).values()}
    for peer in running_peers(node):
        if peer.linked and peer.node in asked and peer.node not in replies:
            silent.add(f"node {peer.name!r} at {peer.endpoint}")
    problems = {f"{who} does not answer" for who in silent}
    for node_id, reply in replies.items():
        if reply.disk_error:
            problems.add(f"node {asked.get(node_id, node.name)!r}: {reply.disk_error}")
    return problems


def _warn_of_other_environments(node: Node, selection: QueueName) -> None:
    """Those jobs may belong to another application, so the command leaves them alone."""
    environments = runtime_of(node).state_directory.of_other_environments()
    for store in existing_stores(environments):
        with suppress(StorageError):
            selected = [x for x in store.summaries() if is_selected(x.queue, selection)]
            if count := sum([x.saved + x.given_up for x in selected]):
                notify(
                    f"jobs: the Python environment {environments[store.path.parent]} has saved "
                    f"{plural(count, 'job')}; to include all environments, add --cluster default"
                )


def _changed(replies: Replies) -> int:
    return sum([reply.changed for reply in replies.values()])


async def _purge(
    node: Node, args: argparse.Namespace, name: QueueName, first: Replies
) -> tuple[int, Replies]:
    """Return the number of purged jobs, and the last replies."""
    requests = {
        node_id: JobsRequest(PURGES[args.purge], name, until_us=reply.clock_us)
        for node_id, reply in first.items()
    }
    counts: list[int] = []
    replies = first
    while len(counts) < 2 or counts[-1]:
        if counts:
            await asyncio.sleep(with_round_trips(node, PURGE_PAUSE_S))
        timeout_s = patience_s(args, node)
        surveys = [survey_jobs(node, requests[x], timeout_s, node_ids={x}) for x in replies]
        replies = {x: part[x] for part in await asyncio.gather(*surveys) for x in part}
        counts.append(_changed(replies))
    return sum(counts), replies


def _queues(replies: Replies, names: dict[NodeId, str]) -> list[dict[str, Any]]:
    """Return one record for each queue of the cluster, as `--json` prints it."""
    by_file = {saved.file: saved.rows for reply in replies.values() for saved in reply.saved}
    rows = [row for saved_rows in by_file.values() for row in saved_rows]
    busy: dict[QueueName, list[dict[str, Any]]] = {}
    for node_id, reply in sorted(replies.items()):
        rows += reply.live
        for row in reply.live:
            busy.setdefault(row.queue, []).extend(
                {
                    "id": worker.client,
                    "node": node_id,
                    "name": names.get(node_id, node_id[:8]),
                    "jobs": worker.jobs,
                    "running_s": worker.longest_ms / 1000,
                }
                for worker in row.busy
            )
    return [
        {
            **row.queue._asdict(),
            "waiting": max(row.unfinished - row.running, 0),
            "running": row.running,
            "given_up": row.given_up,
            "oldest_s": row.oldest_ms / 1000 if row.unfinished else None,
            "workers": row.workers,
            "busy": sorted(busy.get(row.queue, ()), key=lambda worker: -worker["running_s"]),
        }
        for row in by_queue(rows)
    ]


def _show_count(what: str, count: int, *, as_json: bool) -> None:
    if as_json:
        print_json({what: count})
    else:
        print_line(f"{what} {plural(count, 'job')}")


def _show_queues(queues: list[dict[str, Any]], *, as_json: bool) -> None:
    if as_json:
        for queue in queues:
            print_json(queue)
        return
    has_scopes = any(queue["scope"] not in (DEFAULT_SCOPE, OTHER_QUEUES.scope) for queue in queues)
    keys = ("scope", "channel", "group") if has_scopes else ("channel", "group")
    totals = []
    runs = []
    for queue in queues:
        name = [queue[key] or "(others)" for key in keys]
        oldest = "-" if queue["oldest_s"] is None else duration(queue["oldest_s"])
        counts = [queue["waiting"], queue["running"], queue["given_up"]]
        totals.append([*name, *counts, oldest, queue["workers"]])
        for worker in queue["busy"]:
            figures = [worker["jobs"], duration(worker["running_s"])]
            runs.append([*name, worker["id"], worker["name"], *figures])
    table([*keys, "waiting", "running", "given up", "oldest", "workers"], totals)
    if runs:
        print_line("")
        table([*keys, "worker", "node", "jobs", "running for"], runs)
