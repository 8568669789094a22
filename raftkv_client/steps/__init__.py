"""What both clients do, written once: generators that yield requests, without sockets, threads or tasks."""
