"""Several limits per task, and what a vendor sees during an outage."""
