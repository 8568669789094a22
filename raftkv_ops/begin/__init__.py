"""`raftkv begin`: lets a node with `node.auto_join` begin a cluster."""
