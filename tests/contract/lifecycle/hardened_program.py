"""Two processes that exchange messages under a seccomp filter. The first prints their pipe writes.

Usage: hardened_program.py pipes|links kill|EPERM [CALL ...]
"""

import ctypes
import errno
import os
import signal
import sys
from itertools import count

ALLOW = 0x7FFF_0000
ACTIONS = {"kill": 0x8000_0000, "EPERM": 0x0005_0000 | errno.EPERM}
NO_SECCOMP = 77  # an exit code
LIFETIME_S = 40
ROUNDS_MIN = 10


def deny(calls: list[str], action: int) -> None:
    """Install a filter with libseccomp, as systemd does. It knows each architecture's numbers."""
    try:
        seccomp = ctypes.CDLL("libseccomp.so.2")
    except OSError:
        sys.exit(NO_SECCOMP)
    seccomp.seccomp_init.restype = ctypes.c_void_p
    rules = ctypes.c_void_p(seccomp.seccomp_init(ALLOW))
    for call in calls:
        number = seccomp.seccomp_syscall_resolve_name(call.encode())
        if seccomp.seccomp_rule_add_array(rules, ctypes.c_uint32(action), number, 0, None):
            sys.exit(NO_SECCOMP)
    if seccomp.seccomp_load(rules):
        sys.exit(NO_SECCOMP)


def exchange(name: str, peer: str, *, waits_for_pipes: bool) -> tuple[int, int]:
    """Send each other the count of pipe writes, in a new channel each time; return the last two."""
    from crdtpubsub import SyncNode  # noqa: PLC0415  (the filter must cover the import)

    signal.alarm(LIFETIME_S)
    with SyncNode(name=name) as node:
        for n in count():
            inbox = node.subscribe(f"{name}.{n}")
            node.wait_for(f"{peer}.{n}", 1, timeout=LIFETIME_S)
            own_writes = node.stats().counters["pipe_writes"]
            node.publish(f"{peer}.{n}", own_writes)
            writes = (own_writes, inbox.get(timeout=LIFETIME_S).data)
            if n >= ROUNDS_MIN and (all(writes) or not waits_for_pipes):
                break
    return writes


if __name__ == "__main__":
    carrier, action_name, *denied = sys.argv[1:]
    if denied:
        deny(denied, ACTIONS[action_name])
    if os.fork():
        print(*exchange("parent", "child", waits_for_pipes=carrier == "pipes"))
        _, status = os.wait()
        sys.exit(os.waitstatus_to_exitcode(status))
    exchange("child", "parent", waits_for_pipes=carrier == "pipes")
