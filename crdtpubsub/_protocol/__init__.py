"""The protocol, without sockets, clocks or threads. Two drivers run it: `_runtime` and `sim`.

    waits      the calls that need answers of other nodes, as generators
    delivery   routes messages, keeps them until they are acknowledged, and performs effects
    engine     knows the peers and the members, and answers each input with effects
    wire       records and their bytes; the only user of msgpack
    trips      the multiples of the round trip in all waits

Each of these parts imports only the parts below it.
"""
