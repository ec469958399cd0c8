"""`SyncNode` beside the blocking redis-py, without pipelines. Readers poll with a timeout."""

from collections.abc import Callable
from importlib import import_module
from threading import Thread
from typing import Final, Literal

from benchmarks.wide_cases.payloads import NESTED, rival_codec
from benchmarks.wide_cases.worker import Operation, Worker
from benchmarks.workload.buses import WAIT_S

Work = Literal["flood", "rpc", "jobs"]
CallAndRead = tuple[Callable[[], None], Callable[[], None]]

POLL_S: Final = 1000


async def blocking(worker: Worker, work: Work) -> Operation:
    call, read = _sync_node(worker, work) if worker.is_ours else _sync_redis(worker, work)
    if worker.rank:
        Thread(target=read, daemon=True).start()

    async def operation(n: int) -> None:
        call()

    return operation


def _sync_node(worker: Worker, work: Work) -> CallAndRead:
    node = import_module("crdtpubsub").SyncNode().__enter__()
    node.met(worker.case.processes - 1, timeout=WAIT_S)
    options = {"queue": "q", "prefetch": 0} if work == "jobs" else {}
    channels = ["in"] if worker.rank else []
    inboxes = [node.subscribe(channel, **options).__enter__() for channel in channels]

    def call() -> None:
        if work == "rpc":
            worker.count(node.request("in", NESTED, timeout=WAIT_S).data)
        else:
            node.publish("in", NESTED)

    def read() -> None:
        (inbox,) = inboxes
        while message := inbox.get(timeout=POLL_S):
            if work == "rpc":
                message.reply(message.data)
            else:
                worker.count(message.data)

    return call, read


def _sync_redis(worker: Worker, work: Work) -> CallAndRead:
    pack, unpack = rival_codec(NESTED)
    client = import_module("redis").from_url(worker.url, socket_timeout=None)
    inbox = client.pubsub()
    inbox.subscribe("in" if worker.rank else "reply")
    inbox.get_message(timeout=WAIT_S)  # the acknowledgement
    put = client.rpush if work == "jobs" else client.publish

    def call() -> None:
        put("in", pack(NESTED))
        if work == "rpc":
            worker.count(unpack(inbox.get_message(timeout=WAIT_S)["data"]))

    def pop() -> None:
        while True:
            worker.count(unpack(client.blpop("in")[1]))

    def read() -> None:
        while message := inbox.get_message(timeout=POLL_S):
            data = unpack(message["data"])
            if work == "rpc":
                client.publish("reply", pack(data))
            else:
                worker.count(data)

    return call, pop if work == "jobs" else read
