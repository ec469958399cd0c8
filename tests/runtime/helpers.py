"""Ways into a running node: its buffers and its log."""

from tests.support.internals import core_of
from tests.support.staged_nodes import lend_to_loop as lend_to_loop  # noqa: PLC0414


def hold(node, to, *, held):
    """Hold or release the publications in the outbox from `node` to `to`."""
    core = core_of(node)
    with core.lock:
        endpoint = core.engine.link_of(to.id) or ""
        line = core.sender.links.get(endpoint)
        assert line is not None
        line.blocked = held
        if not held:
            core.sender.writable(endpoint)
    core.wakeups.run_deferred(wake=True)


def ours(caplog, level):
    return [
        record.getMessage()
        for record in caplog.records
        if record.name.startswith("crdtpubsub") and record.levelno >= level
    ]


class Subjects:
    describe_client = describe_peer = staticmethod(str)
    left = False

    def has_left(self, _node_id):
        return self.left
