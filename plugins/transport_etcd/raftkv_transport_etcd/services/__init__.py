"""etcd's services, implemented on a `Store`. `methods.py` lists the methods.

- The protobuf library encodes all messages, in C. Writing the bytes in Python would be no faster, and three times
  slower for keys without values. Long lists are encoded 32 rows at a time, which halves the page faults.
- Plain puts have no shortcut. It would save only half of the translation from etcd's messages, which is 7 % of a
  large transaction.
- Long JSON responses are encoded over several event loop iterations, so that other clients are served meanwhile.
- A range that does not fit into memory is read twice, because gRPC needs a message's length first. Returning a short
  page with `more` would be cheaper, but a client that set no limit would take it for the whole range. Spooling to a
  file would let readers fill the disk.
- A snapshot is a RaftKV backup with padding and a SHA-256, because `etcdctl` deletes a file of any other length.
"""
