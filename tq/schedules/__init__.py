"""Schedules as clients, workers and the broker share them: due times, validation and the ids of runs."""
