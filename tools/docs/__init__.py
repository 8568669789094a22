"""Tools that generate, check and build the documentation."""
