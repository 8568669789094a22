"""Continuous backups: the `backup` service and the `raftkv backups` command. See README.md for the design."""
