"""Suspends and resumes a caller, in an event loop or a thread. `waits/` decides for how long."""
