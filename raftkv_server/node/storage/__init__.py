"""The node's storage: commits, free space, snapshots, backups and integrity checks."""
