"""Reads requests and encodes answers, for all routes."""
