"""Test runners for `make check` (the gate), `make matrix` (all environments) and `make soak` (long fault tests)."""
