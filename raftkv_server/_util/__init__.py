"""Private helpers for event loops: deadlines, garbage collection, and pauses of the process."""
