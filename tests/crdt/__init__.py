"""Tests of the member set."""
