# The stores of a rustq deployment, for Python and Rust programs on the host. From this directory:
#   echo "RABBITMQ_PASSWORD=$(openssl rand -hex 24)" >> .env     # once
#   docker compose -f rustq.yaml up
# The URLs are redis://127.0.0.1:6379 and amqp://rustq:PASSWORD@127.0.0.1:5672.
name: tq-rustq

services:
  rabbitmq:
    image: rabbitmq:4
    # RabbitMQ keeps its data under its host name, so a new container must have the same one.
    hostname: rabbitmq
    environment:
      RABBITMQ_DEFAULT_USER: rustq
      RABBITMQ_DEFAULT_PASS: ${RABBITMQ_PASSWORD:?set it in .env, without URL punctuation}
    ports: ["127.0.0.1:5672:5672"]
    volumes: ["rabbitmq:/var/lib/rabbitmq"]
    restart: unless-stopped
    healthcheck: {test: [CMD, bash, -c, "</dev/tcp/127.0.0.1/5672"], interval: 5s, start_period: 60s}
  redis:
    image: redis:7
    # Redis holds the only record of each job's status.
    command: [redis-server, --appendonly, "yes", --appendfsync, always]
    ports: ["127.0.0.1:6379:6379"]
    volumes: ["redis:/data"]
    restart: unless-stopped
    healthcheck: {test: [CMD, redis-cli, ping], interval: 2s, start_period: 60s}

volumes: {rabbitmq: {}, redis: {}}
