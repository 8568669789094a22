"""Simulated clock, disk, network and storage, for deterministic tests."""
