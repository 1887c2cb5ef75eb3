"""A deployment on separate hosts that can vanish, and the programs that send to it. Needs root."""
