"""An embedded, single-process node, for the client's `file:` and `memory:` URLs and for
`raftkv up --single-process`.
"""
