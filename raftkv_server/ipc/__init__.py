"""The protocol of the node socket, and its client side. `raftkv_server.node.server` is the node's side."""
