"""Real applications and add-ons, each installed by name in an environment with the SDK."""
