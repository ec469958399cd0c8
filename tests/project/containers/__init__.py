"""The recipes of examples/ under Kubernetes, Docker, systemd and Podman."""
