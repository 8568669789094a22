"""Assembles the applications and runs them in gunicorn's processes.

- One timer serves all connections. Each connection stores its deadline, and `connections/manager.py` checks them
  together.
- Metrics are counted in shared memory, which the master maps before it forks. Each worker adds to its own part, and
  `/metrics` shows the sum. The counters survive the replacement of a worker. prometheus-client's files for several
  processes would be much slower, and would need cleaning up.
"""
