"""`raftkv deploy`: reconciles a cluster with the configuration folder that `raftkv init` wrote."""
