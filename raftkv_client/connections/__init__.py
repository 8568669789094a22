"""Sends requests to nodes: addresses, TLS, HTTP/1.1, pools of connections, and the rules for retries."""
