"""The sans-I/O logic that `Client` and `AsyncClient` share: generators that yield requests and receive responses."""
