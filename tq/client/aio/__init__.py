"""The async client. `scripts/unasync.py` generates most of `tq.client.sync` from it."""
