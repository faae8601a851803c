# A cell of three nodes for a laptop. Build the image first, with `cargo xtask dist --image`.
#
#   docker compose -f deploy/compose.yaml up -d --wait
#   docker compose -f deploy/compose.yaml run --rm cli lock demo -- printenv LOCKD_TOKEN
#
# For your application's container in the same network, put this command's output into
# LOCKD_IDENTITY:
#
#   docker compose -f deploy/compose.yaml run --rm -T cli client export /var/lib/lockd/cell client
#
# For programs outside of containers, also add `127.0.0.1 node-1 node-2 node-3` to /etc/hosts.
#
# All containers share one volume with all keys, so this is for development only.
name: lockd

x-lockd: &lockd
  image: ${LOCKD_IMAGE:-lockd:0.11.0}
  volumes: ["cell:/var/lib/lockd"]
  read_only: true
  cap_drop: [ALL]

x-node: &node
  <<: *lockd
  restart: unless-stopped
  depends_on:
    init: { condition: service_completed_successfully }
  healthcheck:
    test: [CMD, lockd, status, --config, /var/lib/lockd/cell/client/client.toml]
    interval: 5s
    timeout: 15s

services:
  init:
    <<: *lockd
    command:
      - sh
      - -ec
      - >-
        [ -e /var/lib/lockd/cell ] || lockd init /var/lib/lockd/cell
        --address node-1:7401 --address node-2:7402 --address node-3:7403
  node-1:
    <<: *node
    command: [serve, --config, /var/lib/lockd/cell/node-1/node.toml]
    ports: ["127.0.0.1:7401:7401/udp", "127.0.0.1:7401:7401/tcp"]
  node-2:
    <<: *node
    command: [serve, --config, /var/lib/lockd/cell/node-2/node.toml]
    ports: ["127.0.0.1:7402:7402/udp", "127.0.0.1:7402:7402/tcp"]
  node-3:
    <<: *node
    command: [serve, --config, /var/lib/lockd/cell/node-3/node.toml]
    ports: ["127.0.0.1:7403:7403/udp", "127.0.0.1:7403:7403/tcp"]
  # The command line, as the cell's operator.
  cli:
    <<: *lockd
    profiles: [cli]
    environment: { LOCKD_CONFIG: /var/lib/lockd/cell/operator/client.toml }
    command: [status]

volumes:
  cell:
