"""etcd's services, implemented on a `Store`. `methods.py` lists the methods."""
