"""The ceiling of one leader under many lone senders, and many workers with few slots."""
