# Three brokers and two workers. From this directory:
#   echo "TQ_RAFT_SECRET=$(openssl rand -hex 24)" > .env     # once
#   docker compose up --build
# REST and dashboard: ports 8081-8083. Clients must list 127.0.0.1:6381,127.0.0.1:6382,127.0.0.1:6383, because
# redirects use host names that resolve only inside the containers.
# For evaluation and tests only: the host is a single point of failure. There are no API keys, so the ports are
# published on 127.0.0.1 alone.

# Without `image`, each service tags the one cached build under its own name, and none is pulled.
x-build: &build {context: ../.., dockerfile: deploy/compose/Dockerfile}

x-raft: &raft
  TQ_RAFT_SECRET: "${TQ_RAFT_SECRET:?the secret that the nodes share}"

x-broker: &broker
  build: *build
  command: [tq-broker, --config, /etc/tq/cluster.yaml]
  restart: unless-stopped
  stop_grace_period: 15s
  ulimits: {nofile: 65536}
  healthcheck:
    test: [CMD, python, -c, "from urllib.request import urlopen; urlopen('http://127.0.0.1:8080/livez', timeout=2)"]
    interval: 5s
    timeout: 3s
    start_period: 60s

services:
  broker1:
    <<: *broker
    hostname: host1
    environment: {<<: *raft, TQ_NODE_ID: node1, ADVERTISE: "host1:7379"}
    ports: ["127.0.0.1:6381:6379", "127.0.0.1:8081:8080", "127.0.0.1:9091:9090"]
    volumes: ["../../config/cluster.yaml:/etc/tq/cluster.yaml:ro", "data1:/var/lib/tq"]
    networks: {tq: {aliases: [host1]}}
  broker2:
    <<: *broker
    hostname: host2
    environment: {<<: *raft, TQ_NODE_ID: node2, ADVERTISE: "host2:7379"}
    ports: ["127.0.0.1:6382:6379", "127.0.0.1:8082:8080", "127.0.0.1:9092:9090"]
    volumes: ["../../config/cluster.yaml:/etc/tq/cluster.yaml:ro", "data2:/var/lib/tq"]
    networks: {tq: {aliases: [host2]}}
  broker3:
    <<: *broker
    hostname: host3
    environment: {<<: *raft, TQ_NODE_ID: node3, ADVERTISE: "host3:7379"}
    ports: ["127.0.0.1:6383:6379", "127.0.0.1:8083:8080", "127.0.0.1:9093:9090"]
    volumes: ["../../config/cluster.yaml:/etc/tq/cluster.yaml:ro", "data3:/var/lib/tq"]
    networks: {tq: {aliases: [host3]}}
  worker:
    build: *build
    # Without MODULE:APP it serves the built-in handlers: echo, sleep, compute, fail.
    command: [tq-worker, --init, --broker-addr, "host1:6379,host2:6379,host3:6379"]
    restart: unless-stopped
    # Running tasks get 60 s to finish, and are then requeued.
    stop_grace_period: 75s
    depends_on: [broker1, broker2, broker3]
    deploy: {replicas: 2}
    networks: [tq]

volumes: {data1: {}, data2: {}, data3: {}}
networks: {tq: {}}
