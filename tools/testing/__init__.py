"""The plugins that conftest.py loads into pytest, `make soak`, and helpers of the tests."""
