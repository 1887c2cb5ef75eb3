"""Recovery from store outages, dead brokers and lost queue entries."""
