"""The blocking client. All but `connection` and `waits` is generated from `tq.client.aio`."""
