# A three-node cluster on one host. See docs/server/deploying.md for the secrets that it needs.
name: strandline

x-node: &node
  image: strandline
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: [no-new-privileges]
  mem_limit: 1g
  stop_grace_period: 30s
  secrets: [cluster-secret]
  healthcheck:
    test: [CMD, curl, --fail, --silent, "http://127.0.0.1:9121/readyz"]
    interval: 10s
    # Without it, `up --wait` fails if a recovery takes more than three intervals.
    start_period: 10m

x-settings: &settings
  STRANDLINE_JOIN: node1:6379,node2:6379,node3:6379
  # Give each copy of this file its own name, so that the clusters never mistake each other's nodes.
  STRANDLINE_CLUSTER_NAME: ${CLUSTER_NAME:-strandline}
  STRANDLINE_CLUSTER_SECRET_FILE: /run/secrets/cluster-secret
  STRANDLINE_HTTP: 0.0.0.0:9121
  STRANDLINE_REQUIREPASS: ${PASSWORD:?set PASSWORD to the password for clients}
  # Containers share the CPU, so allow longer pauses than the default before an election.
  STRANDLINE_ELECTION_MS: "1000"

services:
  node1:
    <<: *node
    environment:
      <<: *settings
      STRANDLINE_CLUSTER_ANNOUNCE_IP: node1
    ports: ["127.0.0.1:7001:6379", "127.0.0.1:8001:9121"]
    volumes: ["data1:/data"]
  node2:
    <<: *node
    environment:
      <<: *settings
      STRANDLINE_CLUSTER_ANNOUNCE_IP: node2
    ports: ["127.0.0.1:7002:6379", "127.0.0.1:8002:9121"]
    volumes: ["data2:/data"]
  node3:
    <<: *node
    environment:
      <<: *settings
      STRANDLINE_CLUSTER_ANNOUNCE_IP: node3
    ports: ["127.0.0.1:7003:6379", "127.0.0.1:8003:9121"]
    volumes: ["data3:/data"]

volumes:
  data1:
  data2:
  data3:

secrets:
  cluster-secret:
    file: secrets/cluster-secret
