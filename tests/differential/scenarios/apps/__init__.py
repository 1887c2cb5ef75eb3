"""The programs that the workers of scenarios run.

A site copies `main`, and its family's module under the name `tasks`. That module's `register` adds one
scenario's tasks to an App. The sender calls it too. `scripts` runs under pytest instead.
"""
