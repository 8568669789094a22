"""HTTP/2 and HTTP/1.1 on one port. Both hand each request to a `Route` as an `Exchange`.

- Headers are rarely decoded. The server disables HPACK's dynamic table, so a client sends the same bytes for each
  call. `hpack` decodes each distinct block only once for each connection.
- Each stream has a window of 256 KiB, so a client that sends faster than it is served must wait, and takes little
  memory. The window grows while the server waits for the rest of a larger message. Only that wait counts towards
  `request_timeout_s`.
- The server replies to pings at most every 50 ms. Go's client sends a ping after each response, unless one is
  outstanding, and replying to each would delay its next request.
"""
