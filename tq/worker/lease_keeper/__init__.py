"""A helper process that keeps a stalled worker's leases and reports a dead one's crash. See DESIGN.md."""

KEEPER_MODULE = __name__
"""The module that the lease keeper's command line names."""
