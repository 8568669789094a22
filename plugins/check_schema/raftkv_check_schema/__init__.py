"""A write-check plugin that validates values against stored JSON Schemas, and the `raftkv schema` command."""
