# A cluster: three NATS servers that replicate every record, two simulated hosts (each a machine and a fabric), and two
# coordinators that share the hosts and are each other's standby. From the project's root:
#
#   holdfast keys init deploy/keys --hosts host-a,host-b --if-missing
#   docker-compose -f deploy/compose.cluster.yaml up
#   docker-compose -f deploy/compose.cluster.yaml run --rm holdfast status --host host-a
#
# This file runs everything on one machine. In production, each fabric runs on its own host, and the NATS servers and
# coordinators on three machines with independent power. The variables are those of compose.yaml; HOLDFAST_TOPOLOGY
# applies to both hosts.
x-cluster: &cluster
  HOLDFAST_NATS_URL: nats://nats-1:4222,nats://nats-2:4222,nats://nats-3:4222
  HOLDFAST_REPLICAS: 3

services:
  nats-1: &nats
    extends: {file: common.yaml, service: nats}
    environment: {SERVER_NAME: nats-1}
    volumes:
      - {type: bind, source: ./nats/cluster.conf, target: /etc/nats/nats.conf, read_only: true}
      - nats-1:/data
    secrets: [ca, server, server-key]
    ports:
      - "127.0.0.1:${HOLDFAST_PORT:-4222}:4222"
      - "127.0.0.1:${HOLDFAST_MONITOR_PORT:-8222}:8222"

  nats-2:
    <<: *nats
    environment: {SERVER_NAME: nats-2}
    volumes:
      - {type: bind, source: ./nats/cluster.conf, target: /etc/nats/nats.conf, read_only: true}
      - nats-2:/data
    ports: ["127.0.0.1:${HOLDFAST_PORT_2:-4223}:4222"]

  nats-3:
    <<: *nats
    environment: {SERVER_NAME: nats-3}
    volumes:
      - {type: bind, source: ./nats/cluster.conf, target: /etc/nats/nats.conf, read_only: true}
      - nats-3:/data
    ports: ["127.0.0.1:${HOLDFAST_PORT_3:-4224}:4222"]

  machine-a:
    extends: {file: common.yaml, service: first-service}
    command: [python, -m, holdfast.services.machine]
    environment:
      <<: *cluster
      HOLDFAST_INSTANCE: machine-a
      HOLDFAST_HOSTS: host-a
      HOLDFAST_HEALTH: 0.0.0.0:9460
    volumes:
      - machine-a:/run/holdfast
      - &topology
        type: bind
        source: ${HOLDFAST_TOPOLOGY:-../shared/examples/lab.toml}
        target: /etc/holdfast/topology.toml
        bind: {propagation: rprivate}  # the default; without it, Compose 2 creates a missing source as a directory
        read_only: true
    secrets: [ca, {source: machine-host-a, target: credential}]
    depends_on: &the-bus
      nats-1: {condition: service_healthy}
      nats-2: {condition: service_healthy}
      nats-3: {condition: service_healthy}

  machine-b:
    extends: {file: common.yaml, service: service}
    command: [python, -m, holdfast.services.machine]
    environment:
      <<: *cluster
      HOLDFAST_INSTANCE: machine-b
      HOLDFAST_HOSTS: host-b
      HOLDFAST_HEALTH: 0.0.0.0:9460
    volumes: [machine-b:/run/holdfast, *topology]
    secrets: [ca, {source: machine-host-b, target: credential}]
    depends_on:
      <<: *the-bus
      machine-a: {condition: service_started} # it builds the image

  fabric-a:
    extends: {file: common.yaml, service: service}
    command: [python, -m, holdfast.services.fabric]
    environment:
      <<: *cluster
      HOLDFAST_INSTANCE: fabric-a
      HOLDFAST_HOSTS: host-a
      HOLDFAST_HEALTH: 0.0.0.0:9461
    volumes: [machine-a:/run/holdfast, fabric-a:/var/lib/holdfast]
    secrets: [ca, {source: fabric-host-a, target: credential}]
    depends_on:
      <<: *the-bus
      machine-a: {condition: service_healthy}

  fabric-b:
    extends: {file: common.yaml, service: service}
    command: [python, -m, holdfast.services.fabric]
    environment:
      <<: *cluster
      HOLDFAST_INSTANCE: fabric-b
      HOLDFAST_HOSTS: host-b
      HOLDFAST_HEALTH: 0.0.0.0:9461
    volumes: [machine-b:/run/holdfast, fabric-b:/var/lib/holdfast]
    secrets: [ca, {source: fabric-host-b, target: credential}]
    depends_on:
      <<: *the-bus
      machine-b: {condition: service_healthy}

  hotplug:
    extends: {file: common.yaml, service: service}
    command: [python, -m, holdfast.services.hotplug]
    environment:
      <<: *cluster
      HOLDFAST_INSTANCE: hotplug
      HOLDFAST_HOSTS: host-a,host-b
      HOLDFAST_HEALTH: 0.0.0.0:9462
    secrets: [ca, {source: hotplug, target: credential}]
    depends_on: &the-fabrics
      fabric-a: {condition: service_healthy}
      fabric-b: {condition: service_healthy}

  aer:
    extends: {file: common.yaml, service: service}
    command: [python, -m, holdfast.services.aer]
    environment:
      <<: *cluster
      HOLDFAST_INSTANCE: aer
      HOLDFAST_HOSTS: host-a,host-b
      HOLDFAST_HEALTH: 0.0.0.0:9463
    secrets: [ca, {source: aer, target: credential}]
    depends_on: *the-fabrics

  dpc:
    extends: {file: common.yaml, service: service}
    command: [python, -m, holdfast.services.dpc]
    environment:
      <<: *cluster
      HOLDFAST_INSTANCE: dpc
      HOLDFAST_HOSTS: host-a,host-b
      HOLDFAST_HEALTH: 0.0.0.0:9464
    secrets: [ca, {source: dpc, target: credential}]
    depends_on: *the-fabrics

  # Each prefers the first host in its list, and owns the other one only while no other coordinator does.
  coordinator-1: &coordinator
    extends: {file: common.yaml, service: service}
    command: [python, -m, holdfast.services.coordinator]
    environment:
      <<: *cluster
      HOLDFAST_INSTANCE: coordinator-1
      HOLDFAST_HOSTS: host-a,host-b
      HOLDFAST_HEALTH: 0.0.0.0:9465
    secrets: [ca, {source: coordinator, target: credential}]
    depends_on:
      fabric-a: {condition: service_healthy}
      fabric-b: {condition: service_healthy}
      hotplug: {condition: service_started}
      aer: {condition: service_started}
      dpc: {condition: service_started}

  coordinator-2:
    <<: *coordinator
    environment:
      <<: *cluster
      HOLDFAST_INSTANCE: coordinator-2
      HOLDFAST_HOSTS: host-b,host-a
      HOLDFAST_HEALTH: 0.0.0.0:9465

  # The web UI, at http://127.0.0.1:9480. Log in with any user name and the password in keys/page.password.
  page:
    extends: {file: common.yaml, service: service}
    command: [python, -m, holdfast.services.page]
    environment:
      <<: *cluster
      HOLDFAST_INSTANCE: page
      HOLDFAST_HOSTS: host-a,host-b
      HOLDFAST_HEALTH: 0.0.0.0:9467
      HOLDFAST_PAGE: 0.0.0.0:9480
      HOLDFAST_PAGE_PASSWORD: /run/secrets/password
    ports: ["127.0.0.1:${HOLDFAST_PAGE_PORT:-9480}:9480"]
    secrets: [ca, {source: viewer, target: credential}, {source: page-password, target: password}]
    # `up -d` returns when the last container has started. So this one waits until the others are ready.
    depends_on:
      hotplug: {condition: service_healthy}
      aer: {condition: service_healthy}
      dpc: {condition: service_healthy}
      coordinator-1: {condition: service_healthy}
      coordinator-2: {condition: service_healthy}

  # The CLI, with the operator's key: docker-compose run --rm holdfast status --host host-a
  holdfast:
    extends: {file: common.yaml, service: holdfast}
    profiles: [command]
    entrypoint: [holdfast]
    command: [--help]
    environment:
      HOLDFAST_NATS_URL: nats://nats-1:4222,nats://nats-2:4222,nats://nats-3:4222
    secrets: [ca, {source: operator, target: credential}]

  monitor-a:
    extends: {file: common.yaml, service: monitor}
    environment:
      <<: *cluster
      HOLDFAST_INSTANCE: monitor-a
      HOLDFAST_HOSTS: host-a
      HOLDFAST_METRICS_SOURCES: machine=machine-a:9460
    secrets: [ca, {source: monitor, target: credential}]
    depends_on: *the-fabrics

  check-a:
    extends: {file: common.yaml, service: check}
    environment:
      <<: *cluster
      HOLDFAST_HOST: host-a
    secrets: [ca, {source: viewer, target: credential}]
    depends_on:
      coordinator-1: {condition: service_started}

  monitor-b:
    extends: {file: common.yaml, service: monitor}
    environment:
      <<: *cluster
      HOLDFAST_INSTANCE: monitor-b
      HOLDFAST_HOSTS: host-b
      HOLDFAST_METRICS_SOURCES: machine=machine-b:9460
    secrets: [ca, {source: monitor, target: credential}]
    depends_on: *the-fabrics

  check-b:
    extends: {file: common.yaml, service: check}
    environment:
      <<: *cluster
      HOLDFAST_HOST: host-b
    secrets: [ca, {source: viewer, target: credential}]
    depends_on:
      coordinator-1: {condition: service_started}

  prometheus:
    extends: {file: common.yaml, service: prometheus}
    volumes:
      - {type: bind, source: ./observability/targets.cluster.yml, target: /etc/prometheus/targets.yml, read_only: true}

  grafana:
    extends: {file: common.yaml, service: grafana}
    depends_on: [prometheus]

volumes:
  nats-1:
  nats-2:
  nats-3:
  machine-a:
  machine-b:
  fabric-a:
  fabric-b:
  prometheus:

secrets:
  ca: {file: "${HOLDFAST_KEYS:-./keys}/ca.pem"}
  server: {file: "${HOLDFAST_KEYS:-./keys}/server.pem"}
  server-key: {file: "${HOLDFAST_KEYS:-./keys}/server-key.pem"}
  machine-host-a: {file: "${HOLDFAST_KEYS:-./keys}/machine-host-a.nk"}
  machine-host-b: {file: "${HOLDFAST_KEYS:-./keys}/machine-host-b.nk"}
  fabric-host-a: {file: "${HOLDFAST_KEYS:-./keys}/fabric-host-a.nk"}
  fabric-host-b: {file: "${HOLDFAST_KEYS:-./keys}/fabric-host-b.nk"}
  hotplug: {file: "${HOLDFAST_KEYS:-./keys}/hotplug.nk"}
  aer: {file: "${HOLDFAST_KEYS:-./keys}/aer.nk"}
  dpc: {file: "${HOLDFAST_KEYS:-./keys}/dpc.nk"}
  coordinator: {file: "${HOLDFAST_KEYS:-./keys}/coordinator.nk"}
  monitor: {file: "${HOLDFAST_KEYS:-./keys}/monitor.nk"}
  operator: {file: "${HOLDFAST_KEYS:-./keys}/operator.nk"}
  viewer: {file: "${HOLDFAST_KEYS:-./keys}/viewer.nk"}
  page-password: {file: "${HOLDFAST_KEYS:-./keys}/page.password"}
