"""The processes that the storage contract starts. They are outside the suite's package, which imports pytest."""
