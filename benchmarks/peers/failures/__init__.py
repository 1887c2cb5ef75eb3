"""Compare tq with RabbitMQ while nodes fail. docs/project/benchmarks.md describes the method.

`events` injects each fault into a cluster (`tq_cluster` or `rabbitmq_cluster`) while `clients` keeps senders
and workers running. Those load a `*_peer` module and write to a `ledger`, from which everything is counted.
`fleet` measures the rate without a fault. `trials` runs the rounds, and `report` writes the table.
"""
