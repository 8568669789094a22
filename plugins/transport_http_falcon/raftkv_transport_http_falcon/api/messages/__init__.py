"""Request parsing and response encoding, shared by all routes."""
