"""Integrations with other libraries, a module for each. Each needs the extra of its name."""
