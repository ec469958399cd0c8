"""A request reaches one member, and its reply reaches the caller."""

import asyncio

import pytest

from crdtpubsub import (
    NoMembersError,
    Replied,
)
from tests.contract.setups import ON_REQUEST, SETUPS, also_on
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, joined, message

pytestmark = [pytest.mark.net, also_on(*SETUPS, *ON_REQUEST)]


@async_test
async def test_request_gets_the_reply_of_one_member(setup):
    async with setup.scopes(2) as [here, there]:
        with pytest.raises(NoMembersError):
            await here.request("work", 1, timeout=WAIT_S)
        ann, own = await joined(there, "ann", "work"), await joined(here, "own", "work")
        members = {m.id: m for m in await here.wait_for("work", 2, timeout=WAIT_S)}
        for to, options in (("work", {"exclude": own}), (members["ann"], {}), (ann.address, {})):
            call = here.request(to, 1, timeout=WAIT_S, headers={"a": "b"}, **options)
            requesting = asyncio.ensure_future(call)
            request = await message(ann)
            assert (request.data, request.sender) == (1, here.node.id)
            assert (dict(request.headers), request.wants_reply) == ({"a": "b"}, True)
            replied = request.reply(2, headers={"c": "d"})
            assert isinstance(replied, Replied)
            assert replied
            reply = await requesting
            assert (reply.data, dict(reply.headers), reply.sender) == (2, {"c": "d"}, there.node.id)
        with pytest.raises(TimeoutError, match="'ann' on node 'n1'"):
            await here.request(members["ann"], 2, timeout=0.2)
