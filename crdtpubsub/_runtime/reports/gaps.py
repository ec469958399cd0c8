"""The cause of each gap, in words for the log and for the metrics."""

from collections.abc import Mapping
from typing import Final

from crdtpubsub._protocol.engine.effects import GapCause

GAP_CAUSES: Final[Mapping[str, str]] = {
    GapCause.PAUSE: "this process was paused or starved of CPU, so peers may have hidden it",
    GapCause.PARTITION: "a peer was unresponsive for so long that it may have hidden this node",
    GapCause.BROKER: "this node has reconnected to its broker",
    GapCause.SENDER: "a peer has dropped messages for this node, or has ended before it sent them",
    GapCause.SUBSCRIBE: "a peer has not acknowledged a new subscription in time",
    GapCause.INTERRUPT: "an exception has interrupted this node while it received messages",
    GapCause.OVERFLOW: "messages arrived faster than this process could read them",
}
