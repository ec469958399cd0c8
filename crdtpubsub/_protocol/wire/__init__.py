"""Frames as bytes: a fixed header, then a msgpack array of records.

Encoding trusts the caller. Decoding is strict: every byte string gives a `Frame` or a `FrameError`,
and one bad record rejects its whole frame. The cost of decoding is in proportion to the input.

    messages.py   the records, as classes that msgspec encodes and checks by their annotations
    rules.py      their further checks, with `deltas.py`, `batch.py` and `fields.py`
    header.py     the header; `introduction.py` reads the HELLO of any version
    encode.py, decode.py, assembly.py, pipe_entries.py   frames, chunks and the entries of pipes
    payload.py    users' data, which msgpack packs
    stored.py     the bytes of a `ChannelMap`
"""
