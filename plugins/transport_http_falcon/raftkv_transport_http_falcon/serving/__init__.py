"""Assembles the applications and runs them in gunicorn's processes."""
