"""The service `backup` and the command `raftkv backups`. README.md has the layout of a target, and the reasons."""
