"""Checks the arguments of public calls, and reads them from the environment and from files."""
