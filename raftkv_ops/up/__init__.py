"""`raftkv up`, a cluster on this machine. Start at `command`, the only module that imports typer."""
