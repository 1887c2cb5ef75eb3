# A broker on StackDuck's stores. From this directory:
#   echo "POSTGRES_PASSWORD=$(openssl rand -hex 24)" >> .env     # once
#   docker compose -f stackduck.yaml up --build
# StackDuck clients: 127.0.0.1:50051. tq clients: 127.0.0.1:6380. REST and dashboard: port 8080.
# A StackDuck server on the host can share the stores, at ports 5432 and 6379.
name: tq-stackduck

services:
  postgres:
    image: postgres:15
    environment:
      POSTGRES_USER: stackduck
      POSTGRES_DB: stackduck
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?set it in .env, without URL punctuation}
    ports: ["127.0.0.1:5432:5432"]
    volumes: ["postgres:/var/lib/postgresql/data"]
    restart: unless-stopped
    healthcheck:
      # Over TCP: the temporary server that initializes the database listens only on a socket.
      test: [CMD, pg_isready, --host, 127.0.0.1, --username, stackduck]
      interval: 2s
      start_period: 60s
  redis:
    image: redis:7
    command: [redis-server, --appendonly, "yes"]
    ports: ["127.0.0.1:6379:6379"]
    volumes: ["redis:/data"]
    restart: unless-stopped
    healthcheck: {test: [CMD, redis-cli, ping], interval: 2s, start_period: 60s}
  broker:
    build: {context: ../.., dockerfile: deploy/compose/Dockerfile}
    command: [tq-broker, --backend, stackduck]
    environment:
      DATABASE_URL: postgres://stackduck:${POSTGRES_PASSWORD}@postgres:5432/stackduck
      REDIS_URL: redis://redis:6379
      SERVER_ADDR: 0.0.0.0:50051
    ports: ["127.0.0.1:50051:50051", "127.0.0.1:6380:6379", "127.0.0.1:8080:8080"]
    restart: unless-stopped
    stop_grace_period: 15s
    depends_on:
      postgres: {condition: service_healthy}
      redis: {condition: service_healthy}

volumes: {postgres: {}, redis: {}}
