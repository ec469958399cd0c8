"""The speed-ups that a node could do without, and the switch that turns all of them off.

Without them everything works by the normal path, which is complete and reads from top to bottom.
Set the switch before a node is made. The tests of the API also run with it off:
`CRDTPUBSUB_TEST_PLAIN=1 python -m pytest tests/api`.

    speed-up, and where it is               used if                        gain, a message or member
    publish without the lock                same channel, nothing changed  a sixth of a publish
      runtime/fast/publish.py:Streams.publish
    encode publications together            nothing but a payload each     9 to 2.5 us
      runtime/fast/publish.py:Streams.gather
    send in the caller's thread             the I/O thread sleeps          110 to 50 us latency
      runtime/fast/send.py
    receive in the event loop               single messages, awaited       95 of 280 us latency
      runtime/fast/receive.py
    receive in one step                     publications in their order    a fifth of a receive
      engine/fast.py, wire/fast.py
    join without an event                   nobody watches the channel     23 to 6 us
      runtime/fast/join.py
    merge table by table                    new memberships in a row       2.1 to 1 us
      crdt/admission.py:dense_keys
    queue for many clients at once          the same clients, in a row     5.4 to 1 us
      runtime/fast/fan_out.py
    nap instead of a wake-up                callers publish in a stream    a fifth more throughput
      runtime/fast/nap.py
    keep freed memory, collect early        long messages, many joins      half of a 4 KiB publish
      runtime/fast/memory.py

`python -m benchmarks.micro` shows single steps; `benchmarks.publish_latency`, `publish_throughput`
and `join_visible` show the rest.
"""

from __future__ import annotations

__all__ = ["enabled"]

enabled = True
"""Whether nodes use the speed-ups."""
