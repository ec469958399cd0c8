"""The map `control: channel -> clients` and its five operations, each in a line or two.

    python examples/control_map.py

It runs two nodes in one process. They would work in the same way on two hosts.
"""

import asyncio

from crdtpubsub import Client, Exit, Node


class ControlMap:
    """The five operations on a distributed map from channels to clients."""

    def __init__(self, node: Node) -> None:
        self.node = node

    async def send_msg(self, channel: str, msg: object) -> int:
        """Send to all clients of the channel, and return how many have the message in their queue.

        With `confirm`, a later `del_channel` cannot overtake the message.
        """
        return (await self.node.publish(channel, msg, confirm=30)).members

    async def add_channel(self, channel: str) -> None:
        """Create the channel, which stays without clients, and after this process has ended."""
        await self.node.add_channel(channel, outlives_node=True)

    async def del_channel(self, channel: str) -> int:
        """Delete the channel. Each of its clients receives an `Exit`. Return their number."""
        return await self.node.del_channel(channel)

    async def add_client(self, channel: str, client: Client) -> None:
        """Add a client of this node to the channel."""
        await self.node.join(channel, client)

    async def del_client(self, channel: str, client_id: str) -> int:
        """Remove the clients with this id from the channel, on all nodes. Return their number."""
        some = [m for m in self.node.members(channel) if m.id == client_id]
        return sum([await self.node.leave(channel, member) for member in some])


async def live(client: Client) -> None:
    """Print what the client receives, until its `Exit`."""
    async for item in client:
        if isinstance(item, Exit):
            print(f"{client.id}: exit from {item.channel}", flush=True)
            await client.close()
        else:
            print(f"{client.id}: {item.data}", flush=True)


async def main() -> None:
    async with Node(name="here") as here, Node(name="there", seeds=[here.endpoint]) as there:
        one, other = ControlMap(here), ControlMap(there)
        ann, bob = here.client("ann"), there.client("bob")
        async with asyncio.TaskGroup() as clients:
            clients.create_task(live(ann))
            clients.create_task(live(bob))

            await one.add_channel("room")
            await one.add_client("room", ann)
            await other.add_client("room", bob)
            for node in (here, there):
                await node.wait_for("room", 2, timeout=30)  # both nodes know both members
            print("told:", await one.send_msg("room", "hello from here"))
            print("told:", await other.send_msg("room", "hello from there"))

            print("removed:", await other.del_client("room", "ann"))  # a client of the other node
            print("ended:", await other.del_channel("room"))  # only bob was left
        await here.converged(timeout=30)
        print("channels:", here.channels(), there.channels())


if __name__ == "__main__":
    asyncio.run(main())
