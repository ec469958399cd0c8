"""The container recipes under Podman."""
