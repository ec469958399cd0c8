"""`SyncNode`, the blocking twin of `Node`. It has no logic of its own."""

from __future__ import annotations

from collections.abc import Sequence
from types import TracebackType
from typing import Any, Self

from crdtpubsub.api.environment import make_from_environment
from crdtpubsub.api.node import Node
from crdtpubsub.api.sync_overlay import SyncOverlay, SyncScope
from crdtpubsub.api.twins import explained
from crdtpubsub.api.types import Peer
from crdtpubsub.codec import Codec
from crdtpubsub.concurrency.threads import run
from crdtpubsub.config import Config
from crdtpubsub.names import NodeId
from crdtpubsub.notebook import forget_earlier_run

__all__ = ["SyncNode"]


@explained(Node)
class SyncNode(SyncOverlay):
    """A node of the cluster in this process, for blocking code: `with SyncNode() as node:`.

    It has the methods of `Node`, without `await`. All methods can be called from many threads at
    once. The node runs in a thread of its own. A call in the thread of an event loop blocks that
    loop: use `Node` there, or `asyncio.to_thread`. Ctrl-C ends a waiting call at once, and no
    message is lost by it.

    Close the node, best with `with`: until then a thread that waits for messages keeps the process
    running, unless it is a daemon thread.

    A node can be started once, and belongs to the process that started it: a server that forks
    workers starts a node in each of them.

    Raises, from any call, with nothing changed:
        ClosedError: the node is not running.
        ForkedError: the node was started before `os.fork`, in the parent of this process.
        InvalidNameError: a name is not 1 to 255 bytes of UTF-8, or contains control characters.
        ConfigError: an argument is not valid; the message names the argument and the rule.
    """

    def __init__(  # noqa: PLR0913  (options, each with a default)
        self,
        bind: str | None = None,
        *,
        seeds: Sequence[str] = (),
        advertise: str | None = None,
        name: str | None = None,
        cluster: str = "default",
        secret: str | Sequence[str] | None = None,
        insecure: bool = False,
        config: Config | None = None,
        codec: Codec | None = None,
    ) -> None:
        """Configure a node; `start` or `with` starts it. The arguments are those of `Node`.

        Raises:
            ConfigError, InvalidNameError: as for `Node`.
        """
        node = Node(
            bind,
            seeds=seeds,
            advertise=advertise,
            name=name,
            cluster=cluster,
            secret=secret,
            insecure=insecure,
            config=config,
            codec=codec,
        )
        self._twin_of(node)

    @classmethod
    def shared(cls, **options: Any) -> Self:
        """Blocking version of `Node.shared`."""
        return cls.__new__(cls)._twin_of(run(Node.shared(**options)))  # noqa: SLF001

    def _twin_of(self, node: Node) -> Self:
        self._node = node
        super().__init__(node)
        return self

    @classmethod
    def from_env(cls, **overrides: Any) -> Self:
        """See `Node.from_env`."""
        return make_from_environment(cls, overrides)

    def __repr__(self) -> str:
        return f"Sync{self._node!r}"

    # ---------------------------------------------------------------- lifecycle

    @property
    def id(self) -> NodeId:
        """The random id of this node: 32 hexadecimal digits, new for each `SyncNode`."""
        return self._node.id

    @property
    def name(self) -> str:
        """The name of this node, for people and logs."""
        return self._node.name

    @property
    def endpoint(self) -> str:
        """The endpoint that other nodes dial; empty before `start`."""
        return self._node.endpoint

    def start(self) -> Self:
        """Blocking version of `Node.start`."""
        run(self._node.start())
        forget_earlier_run(self)
        return self

    @property
    def healthy(self) -> bool:
        """Whether this node is running and keeps up with its work, for health checks.

        The state of other nodes has no influence: a peer that hangs is no reason to restart this
        process.
        """
        return self._node.healthy

    def flush(self, *, timeout: float = 10.0) -> None:
        """Blocking version of `Node.flush`."""
        run(self._node.flush(timeout=timeout))

    def stop(self) -> None:
        """See `Node.stop`."""
        self._node.stop()

    def close(self) -> None:
        """Blocking version of `Node.close`."""
        run(self._node.close())

    def drain(self, *, timeout: float = 10.0) -> None:
        """Blocking version of `Node.drain`."""
        run(self._node.drain(timeout=timeout))

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        run(self._node.__aexit__(kind, error, trace))

    # ---------------------------------------------------------------- peers and scopes

    def peers(self) -> tuple[Peer, ...]:
        """See `Node.peers`."""
        return self._node.peers()

    def scope(self, name: str, *, sharded: bool | None = None) -> SyncScope:
        """See `Node.scope`."""
        return SyncScope(self, self._node.scope(name, sharded=sharded))

    @property
    def node(self) -> Self:
        """This node, as `SyncScope.node` is the node of a scope."""
        return self
