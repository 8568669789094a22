"""Runs the services of plugins, each in a process of its own that the supervisor starts."""
