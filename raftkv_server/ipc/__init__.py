"""The Unix socket protocol between workers and the node process, and its client side.

`raftkv_server.node.ipc_server` is the node's side.
"""
