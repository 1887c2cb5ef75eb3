"""The values that clients, workers and brokers share: tasks, their options, ids and limits."""
