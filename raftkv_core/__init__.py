"""RaftKV's core: the plugin kernel, the state machine, the durable log and the node.

The core runs without any other plugin: it includes a memory storage and consensus for a single node.
"""

__version__ = "0.1.3"

__all__ = ["__version__"]
