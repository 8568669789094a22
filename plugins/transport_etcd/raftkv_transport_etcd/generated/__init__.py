"""Made from ../../proto by `python -m tools.protocol`; not edited by hand."""
