"""The Jobs of the Helm chart `charts/raftkv`, which run inside Kubernetes; see DESIGN.md."""
