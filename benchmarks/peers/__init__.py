"""Compare tq with other Python task queues in one run: `make peers`.

Each system's module defines:

- `submit()`: send one 200-byte no-op task and wait until it is accepted.
- `left()`: the number of unfinished tasks.
- `WORKER`: the command for one worker process.

All are configured for durability: Redis syncs each write, and tasks are acknowledged after they run.
"""
