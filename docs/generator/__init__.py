"""The parts of docs/generate_reference.py."""
