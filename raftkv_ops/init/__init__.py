"""`raftkv init`: writes everything that the machines of a secure cluster need."""
