"""Puts a node into states that no public call reaches at will."""

import asyncio

from crdtpubsub import Config
from crdtpubsub._runtime.io.thread import IOThread
from crdtpubsub._runtime.runtime import Runtime
from crdtpubsub._runtime.storage.directory import StateDirectory
from tests.support.internals import core_of
from tests.support.nodes import WAIT_S


def set_close_limit(node, seconds):
    """Set the longest time that `close` waits for peers, even if they make progress."""
    status = core_of(node).status
    status.close_max_s = seconds
    status.limit_close(seconds)


def open_without_thread(bind, cluster="default"):
    """Return the runtime of a new node, and the I/O loop that the caller then runs."""
    runtime = Runtime(
        bind=bind, seeds=(), advertise=None, name="me", cluster=cluster, config=Config()
    )
    runtime.state_directory = StateDirectory(None, cluster, None)
    return runtime, runtime._open()


def send_from_event_loop(runtime):
    """Take the step with which an event loop that receives follows the tasks that it has woken."""
    runtime.loop_receiver._send_after_tasks()


async def lend_to_loop(here, messages, receiver):
    """Send and await single messages until the event loop takes over receiving."""
    served = receiver._served
    while receiver._loan is None or receiver._declined or receiver._served in (0, served):
        await here.publish("room", "alone")
        assert (await messages.get(timeout=WAIT_S)).data == "alone"
        await asyncio.sleep(0)  # the loop has yet to send after the tasks that it resumed
    return receiver._loan


def delay_close_until_a_job_arrives(monkeypatch):
    """Keep a node with closed clients listed until a job arrives. Return the set of such nodes."""
    waiting = set()

    def wait_for_a_job(thread):
        if thread.core.mailboxes:
            waiting.add(thread.core.status.id)
            while not thread.core.dispatcher.jobs.post.partners:
                thread.turn()

    monkeypatch.setattr(IOThread, "_stop_and_await_leader_jobs", wait_for_a_job)
    return waiting
