"""Compare tq with other task queues. docs/project/benchmarks.md describes the method.

The `durable` package has the comparison of durable functions.

`systems` lists what is compared and with which settings. `trial` starts a server and runs `probe` against it
in a new process. The probe imports one `*_peer` module, which is also the module that the workers load. Each
reads its server's address from PEERS_ADDRESS and defines:

- `send(task, count)`: send tasks one at a time, each after the previous one was accepted.
- `send_many(task, count)`: send tasks the fastest way the system offers, and wait until all are accepted.
- `count_unfinished()`: the number of tasks that the server holds and no worker has acknowledged.
"""
