"""Private helpers: deadlines, threads, garbage collection, pauses of the process, and advice on errors."""
