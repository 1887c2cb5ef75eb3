"""A helper process that keeps a stalled worker's leases and reports a dead one's crash. See DESIGN.md."""
