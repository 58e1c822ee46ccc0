# Three nodes and an S3 server on one machine.
#
#   pip wheel --no-deps --wheel-dir deploy .
#   docker compose --file deploy/compose.yaml up --build --wait
#   docker compose --file deploy/compose.yaml run --rm nokv ls /
#
# All data is in the volumes `cluster` and `objects`.

name: nokv

x-nokv: &nokv
  image: nokv
  pull_policy: never # The service `create` builds it.
  environment: &environment
    AWS_ACCESS_KEY_ID: nokv
    # Only containers of this network can reach the S3 server. Choose your own key to publish its port.
    AWS_SECRET_ACCESS_KEY: ${NOKV_SECRET:-not-reachable-from-outside}
    AWS_EC2_METADATA_DISABLED: "true"
    NOKV_CLUSTER: node-1:7101,node-2:7101,node-3:7101
    NOKV_TLS_CA: /var/lib/nokv/cluster/certs/ca.crt
    NOKV_TLS_CERT: /var/lib/nokv/cluster/certs/client-local.crt
    NOKV_TLS_KEY: /var/lib/nokv/cluster/certs/client-local.key
  volumes:
    - cluster:/var/lib/nokv

x-node: &node
  <<: *nokv
  depends_on:
    create:
      condition: service_completed_successfully
    store:
      condition: service_healthy
  restart: unless-stopped
  stop_grace_period: 30s
  healthcheck:
    test: [CMD, python3, -c, "import urllib.request as r; r.urlopen('http://127.0.0.1:7301/readyz')"]
    interval: 5s
    start_period: 60s

services:
  store:
    image: chrislusf/seaweedfs:4.18
    entrypoint: [weed, server, -dir=/data, -ip.bind=0.0.0.0, -s3, -volume.max=0]
    environment:
      <<: *environment
      WEED_MASTER_VOLUME_GROWTH_COPY_1: "1" # Otherwise each bucket begins with seven volumes.
    volumes:
      - objects:/data
    restart: unless-stopped
    healthcheck:
      test: [CMD, wget, -q, -O, /dev/null, "http://127.0.0.1:8333/healthz"]
      interval: 5s
      start_period: 60s

  # Creates the files of the nodes and their certificates, once.
  create:
    <<: *nokv
    build: . # Only here, because parallel builds of one tag can fail.
    command: [python3, -m, nokv_campaign.create, /var/lib/nokv/cluster, "http://store:8333"]

  node-1:
    <<: *node
    command: [nokv, serve, --config, /var/lib/nokv/cluster/node-1/node.toml]
  node-2:
    <<: *node
    command: [nokv, serve, --config, /var/lib/nokv/cluster/node-2/node.toml]
  node-3:
    <<: *node
    command: [nokv, serve, --config, /var/lib/nokv/cluster/node-3/node.toml]

  # The S3 gateway, with `--profile gateway`. It borrows a certificate that is valid for 127.0.0.1.
  gateway:
    <<: *node
    profiles: [gateway]
    command:
      - nokv
      - gateway
      - serve
      - --listen=0.0.0.0:7120
      - --metrics=127.0.0.1:7301
      - --key-file=/var/lib/nokv/gateway.key
      - --tls-cert=/var/lib/nokv/cluster/certs/node-1.crt
      - --tls-key=/var/lib/nokv/cluster/certs/node-1.key
    ports:
      - 127.0.0.1:7120:7120

  # The command line.
  nokv:
    <<: *nokv
    profiles: [commands]
    entrypoint: [nokv]

volumes:
  cluster:
  objects:
