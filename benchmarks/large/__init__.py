"""What large values cost the broker, and how long they hold up other clients.

`__main__` compares the `cases` with the last release and with a peer. Each case starts its servers, and runs
`sender` in a new process. `ways` times a send through each API.

The sender and the worker load one `*_peer` module, which finds its servers in LARGE_ADDRESS and defines:

- `send(order)`: send a task that returns its argument, and wait until it is accepted.
- `send_many(orders)`: send such tasks the fastest way that the system offers.
"""
