"""The HTTP API's route handlers, which parse requests, execute them and encode the responses."""
