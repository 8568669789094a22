"""Integrations with other libraries, one per module. Each needs the pip extra of the same name."""
