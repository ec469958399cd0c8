"""List the fleet, or change its configuration.

python -m examples.registry.admin list
python -m examples.registry.admin set greeting Hi
"""

import argparse
import sys

from crdtpubsub import Member, Message, NoMembersError, SyncNode
from crdtpubsub.coordination import request_all
from examples.registry import store
from examples.registry.discovery import instances


def list_fleet(node: SyncNode) -> None:
    for member in sorted(instances(node, "greeter"), key=lambda each: each.id):
        print(f"{member.id}: version {member.meta['version']}, load {member.meta['load']}")


def process_name(member: Member) -> str:
    """Return the name in a member of "config", or "" for an observer such as `crdtpubsub sub`."""
    if not member.id:  # request_all's entry for nodes that have not sent their member lists
        return "unknown processes"
    return str(member.meta.get("name", "")) if isinstance(member.meta, dict) else ""


def announce(node: SyncNode, revision: int, timeout_s: float) -> bool:
    """Ask every process to reload, and return whether all have confirmed `revision`."""
    try:
        results = request_all(node, "config", "reload", timeout=timeout_s)
    except NoMembersError:
        print("found no running process")
        return False
    except TimeoutError as error:
        print(f"unknown processes: not confirmed: {error}")
        return False

    all_confirmed = True
    for member in sorted(results, key=process_name):
        name = process_name(member)
        if not name:
            continue
        result = results[member]
        if not isinstance(result, Message):
            print(f"{name}: not confirmed: {result}")
            all_confirmed = False
        elif result.data < revision:
            print(f"{name}: still at revision {result.data}")
            all_confirmed = False
        else:
            print(f"{name}: applied revision {result.data}")
    return all_confirmed


def main() -> int:
    cli = argparse.ArgumentParser(description="List the fleet, or change its configuration.")
    commands = cli.add_subparsers(dest="command", required=True)
    commands.add_parser("list")
    change = commands.add_parser("set")
    change.add_argument("key", choices=store.DEFAULTS)
    change.add_argument("value")
    change.add_argument("--timeout", type=float, default=5, help="seconds to wait for replies")
    options = cli.parse_args()

    if options.command == "list":
        with SyncNode.from_env() as node:
            list_fleet(node)
        return 0

    # Commit first: a process that starts too late to be asked then loads the new revision.
    revision = store.save(options.key, options.value)
    print(f"saved revision {revision}")
    with SyncNode.from_env() as node:
        return 0 if announce(node, revision, options.timeout) else 1


if __name__ == "__main__":
    sys.exit(main())
