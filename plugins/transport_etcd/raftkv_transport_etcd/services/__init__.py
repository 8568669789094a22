"""etcd's services, implemented on a `Store`. `methods.py` lists what is served."""
