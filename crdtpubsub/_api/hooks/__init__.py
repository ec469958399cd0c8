"""Hooks into the process of a node: its exit and forks, Django, uWSGI, RQ and notebooks."""
