"""HTTP/2 and HTTP/1.1 on one port. Both hand each request to a `Route` as an `Exchange`."""
