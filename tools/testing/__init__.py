"""Tools that run the tests: the gate, the matrix and the soak."""
