"""The former import path of `membership`."""

from raftkv_consensus_pysyncobj.membership import encode_members

__all__ = ["encode_members"]
