"""The leader's side of schedules: requests, declarations by workers, and firing."""
