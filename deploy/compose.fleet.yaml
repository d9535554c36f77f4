# A fleet on one machine: a hub with the web UI, and three simulated hosts whose NATS servers are its leaf nodes.
#
#   deploy/compose fleet up
#   deploy/compose fleet run --rm holdfast hosts
#   deploy/compose fleet down
#
# The hub and each host have one volume, with their keys and their data.

x-hub-client: &hub-client
  HOLDFAST_NATS_URL: tls://hub:4223
  HOLDFAST_NATS_CA: /hub/config/ca.pem

# Creates a host's keys, adds it to the hub and joins it, and exits. With real hosts, the second step runs on the hub.
x-join: &join
  extends: {file: common.yaml, service: container}
  pull_policy: never # `hub-init` builds or pulls the image
  command:
    - sh
    - -ec
    - |
      holdfast keys init /var/lib/holdfast/keys --hosts "$$(hostname)" --if-missing --json >/dev/null
      holdfast hub add "$$(hostname)" --directory /hub/config >/tmp/credential.json
      holdfast join /tmp/credential.json --keys /var/lib/holdfast/keys
  depends_on:
    hub: {condition: service_healthy}

x-nats: &nats
  extends: {file: common.yaml, service: nats-server}
  user: &owner-of-the-volumes "10001:10001"
x-nats-config: &nats-config {type: bind, source: ./nats/leaf.conf, target: /etc/nats/nats.conf, read_only: true}

# All services of a host. Its argument is the host's NATS server.
x-host: &host
  extends: {file: common.yaml, service: service}
  entrypoint: [bash, /etc/holdfast/simulated-host]
  healthcheck:
    test: [CMD, probe, "9460", "9461", "9462", "9463", "9464", "9465", "9468"]
    interval: 10s
    timeout: 20s
    start_period: 120s
x-script: &script {type: bind, source: ./simulated-host, target: /etc/holdfast/simulated-host, read_only: true}
x-topology: &topology
  {type: bind, source: "${HOLDFAST_TOPOLOGY:-../shared/examples/lab.toml}", target: /etc/holdfast/topology.toml, read_only: true,
   bind: {propagation: rprivate}}

services:
  hub-init:
    extends: {file: common.yaml, service: holdfast}
    command: [holdfast, hub, init, hub, --directory, /var/lib/holdfast/config]
    network_mode: none # the hub starts afterwards
    volumes: ["hub:/var/lib/holdfast"]

  hub:
    extends: {file: common.yaml, service: nats-server}
    user: *owner-of-the-volumes
    command: [nats-server, --config, /hub/config/server/nats.conf, --store_dir, /hub/store, --http_port, "8222"]
    entrypoint: [sh, -c, 'cd /hub/config/server && exec sh /etc/nats/json-log "$$@"', sh] # nats.conf has relative paths
    volumes: ["hub:/hub"]
    depends_on:
      hub-init: {condition: service_completed_successfully}

  # The web UI, at http://127.0.0.1:9480. Log in with any user name and the password in /hub/config/page.password.
  page:
    extends: {file: common.yaml, service: service}
    command: [python, -m, holdfast.services.page]
    environment:
      <<: *hub-client
      HOLDFAST_NATS_CREDENTIAL: /hub/config/viewer.nk
      HOLDFAST_HEALTH: 0.0.0.0:9467
      HOLDFAST_PAGE: 0.0.0.0:9480
      HOLDFAST_PAGE_PASSWORD: /hub/config/page.password
    ports: ["127.0.0.1:${HOLDFAST_PAGE_PORT:-9480}:9480"]
    volumes: ["hub:/hub:ro"]
    depends_on: # the first `hub add` creates the hub's streams
      join-1: {condition: service_completed_successfully}

  # The CLI, on the hub and with the operator's key.
  holdfast:
    extends: {file: common.yaml, service: holdfast}
    profiles: [command]
    entrypoint: [holdfast]
    command: [--help]
    environment:
      <<: *hub-client
      HOLDFAST_NATS_CREDENTIAL: /hub/config/operator.nk
    volumes: ["hub:/hub"]

  join-1:
    <<: *join
    hostname: host-1
    volumes: ["host-1:/var/lib/holdfast", "hub:/hub"]
  nats-1:
    <<: *nats
    volumes: ["host-1:/var/lib/holdfast", *nats-config]
    depends_on: {join-1: {condition: service_completed_successfully}}
  host-1:
    <<: *host
    hostname: host-1
    command: [nats-1]
    volumes: ["host-1:/var/lib/holdfast", *script, *topology]
    depends_on: {nats-1: {condition: service_healthy}}

  join-2:
    <<: *join
    hostname: host-2
    volumes: ["host-2:/var/lib/holdfast", "hub:/hub"]
  nats-2:
    <<: *nats
    volumes: ["host-2:/var/lib/holdfast", *nats-config]
    depends_on: {join-2: {condition: service_completed_successfully}}
  host-2:
    <<: *host
    hostname: host-2
    command: [nats-2]
    volumes: ["host-2:/var/lib/holdfast", *script, *topology]
    depends_on: {nats-2: {condition: service_healthy}}

  join-3:
    <<: *join
    hostname: host-3
    volumes: ["host-3:/var/lib/holdfast", "hub:/hub"]
  nats-3:
    <<: *nats
    volumes: ["host-3:/var/lib/holdfast", *nats-config]
    depends_on: {join-3: {condition: service_completed_successfully}}
  host-3:
    <<: *host
    hostname: host-3
    command: [nats-3]
    volumes: ["host-3:/var/lib/holdfast", *script, *topology]
    depends_on: {nats-3: {condition: service_healthy}}

volumes:
  hub:
  host-1:
  host-2:
  host-3:
