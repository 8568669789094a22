"""Commands for the data directory of a stopped node: recovery after a lost majority, and a change of engine."""
