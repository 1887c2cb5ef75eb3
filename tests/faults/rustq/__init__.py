"""The rustq library under Redis and RabbitMQ failures."""
