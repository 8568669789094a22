"""The node's part of reads and watches: barriers, and the ranges that workers watch."""
