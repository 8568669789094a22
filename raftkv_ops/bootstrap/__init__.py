"""`raftkv begin`: bootstraps a cluster at a node that has `node.auto_join` set."""
