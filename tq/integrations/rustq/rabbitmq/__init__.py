"""The rustq engine on RabbitMQ and a job store."""
