"""Nodes of all releases work in one cluster."""
