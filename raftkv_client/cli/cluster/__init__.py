"""The commands for operators: status, members, settings and tokens."""
