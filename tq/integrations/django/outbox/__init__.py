"""The transactional outbox: tasks are written with the transaction, and a relay submits them."""
