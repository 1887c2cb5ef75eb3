"""Compare tq's durable functions with other engines. docs/project/benchmarks.md describes the method.

`engines` lists what is compared. `trial` starts an engine's server and worker, and runs `probe` against them
in a new process. The probe imports one `*_peer` module, which reads its server's address from PEERS_ADDRESS.
That module's `connect()` is an async context manager that gives a `workloads.Caller`. `measures` times the
caller, and checks every result.
"""
