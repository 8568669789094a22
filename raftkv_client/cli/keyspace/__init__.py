"""The commands that read, write, import and export keys, and inspect their history."""
