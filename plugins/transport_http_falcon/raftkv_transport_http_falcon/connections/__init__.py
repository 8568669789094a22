"""An asyncio protocol that reads requests, writes responses and enforces every limit."""
