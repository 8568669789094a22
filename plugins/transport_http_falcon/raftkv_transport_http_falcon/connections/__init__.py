"""An asyncio protocol that reads requests, writes answers and enforces every limit."""
