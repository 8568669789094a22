"""Private helpers of the core: file I/O, schema validation of configuration tables, and spelling suggestions."""
