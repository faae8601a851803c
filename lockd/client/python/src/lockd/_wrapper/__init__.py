"""Wrapped pools: each transaction presents the tickets of the locks that its caller holds.

`fence` has the rules for one connection, `postgres` and `mysql` the statements, and `_carried` the
locks of the open transaction. The other modules pass a library's calls through a `Fence`. Nothing
here patches a library, reads its private fields, or changes the program's SQL.
"""
