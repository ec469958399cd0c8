"""The calls that wait for other nodes, without I/O: the runtime and the simulator run the same.

A wait is for a fixed point. It covers what existed at the call, so members that keep changing
cannot extend it.
"""
