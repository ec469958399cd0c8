"""Nodes in processes of their own, for tests of a kill, a pause, a fork or an exit."""
