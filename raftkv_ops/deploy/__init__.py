"""`raftkv deploy`: makes a cluster follow the folder that `raftkv init` wrote."""
