# Holdfast with the simulator. From the project's root:
#
#   deploy/compose up      creates the keys, builds the image and starts the services
#   deploy/compose down
#
# To call Compose directly, first run `holdfast keys init deploy/keys`. docs/reference/containers.md lists the variables.
services:
  nats:
    extends: {file: common.yaml, service: nats}
    volumes:
      - {type: bind, source: ./nats/nats.conf, target: /etc/nats/nats.conf, read_only: true}
      - nats:/data
    secrets: [ca, server, server-key]
    ports:
      - "127.0.0.1:${HOLDFAST_PORT:-4222}:4222"
      - "127.0.0.1:${HOLDFAST_MONITOR_PORT:-8222}:8222"

  machine:
    extends: {file: common.yaml, service: service}
    command: [python, -m, holdfast.services.machine]
    environment:
      HOLDFAST_INSTANCE: machine
      HOLDFAST_HEALTH: 0.0.0.0:9460
    volumes:
      - machine:/run/holdfast
      - type: bind
        source: ${HOLDFAST_TOPOLOGY:-../shared/examples/lab.toml}
        target: /etc/holdfast/topology.toml
        read_only: true
    secrets: [ca, {source: machine-lab, target: credential}]
    depends_on:
      nats: {condition: service_healthy}

  fabric:
    extends: {file: common.yaml, service: service}
    command: [python, -m, holdfast.services.fabric]
    environment:
      HOLDFAST_INSTANCE: fabric
      HOLDFAST_HEALTH: 0.0.0.0:9461
    volumes:
      - machine:/run/holdfast
      - fabric:/var/lib/holdfast
    secrets: [ca, {source: fabric-lab, target: credential}]
    depends_on:
      nats: {condition: service_healthy}
      machine: {condition: service_healthy}

  hotplug:
    extends: {file: common.yaml, service: service}
    command: [python, -m, holdfast.services.hotplug]
    environment:
      HOLDFAST_INSTANCE: hotplug
      HOLDFAST_HEALTH: 0.0.0.0:9462
    secrets: [ca, {source: hotplug, target: credential}]
    depends_on: &above-the-fabric
      fabric: {condition: service_healthy}

  aer:
    extends: {file: common.yaml, service: service}
    command: [python, -m, holdfast.services.aer]
    environment:
      HOLDFAST_INSTANCE: aer
      HOLDFAST_HEALTH: 0.0.0.0:9463
    secrets: [ca, {source: aer, target: credential}]
    depends_on: *above-the-fabric

  dpc:
    extends: {file: common.yaml, service: service}
    command: [python, -m, holdfast.services.dpc]
    environment:
      HOLDFAST_INSTANCE: dpc
      HOLDFAST_HEALTH: 0.0.0.0:9464
    secrets: [ca, {source: dpc, target: credential}]
    depends_on: *above-the-fabric

  # Started last, so that it stops before the services that it sends requests to.
  coordinator:
    extends: {file: common.yaml, service: service}
    command: [python, -m, holdfast.services.coordinator]
    environment:
      HOLDFAST_INSTANCE: coordinator
      HOLDFAST_HEALTH: 0.0.0.0:9465
    secrets: [ca, {source: coordinator, target: credential}]
    depends_on:
      fabric: {condition: service_healthy}
      hotplug: {condition: service_started}
      aer: {condition: service_started}
      dpc: {condition: service_started}

  # The web UI, at http://127.0.0.1:9480. Log in with any user name and the password in keys/page.password.
  page:
    extends: {file: common.yaml, service: service}
    command: [python, -m, holdfast.services.page]
    environment:
      HOLDFAST_INSTANCE: page
      HOLDFAST_HEALTH: 0.0.0.0:9467
      HOLDFAST_PAGE: 0.0.0.0:9480
      HOLDFAST_PAGE_PASSWORD: /run/secrets/password
    ports: ["127.0.0.1:${HOLDFAST_PAGE_PORT:-9480}:9480"]
    secrets: [ca, {source: viewer, target: credential}, {source: page-password, target: password}]
    depends_on: *above-the-fabric

  # The CLI, with the operator's key: docker-compose run --rm holdfast status
  holdfast:
    extends: {file: common.yaml, service: holdfast}
    profiles: [command]
    entrypoint: [holdfast]
    command: [--help]
    secrets: [ca, {source: operator, target: credential}]

  prometheus:
    extends: {file: common.yaml, service: prometheus}
    volumes:
      - {type: bind, source: ./observability/targets.yml, target: /etc/prometheus/targets.yml, read_only: true}

  grafana:
    extends: {file: common.yaml, service: grafana}
    depends_on: [prometheus]

volumes:
  nats:
  machine:
  fabric:
  prometheus:

secrets:
  ca: {file: "${HOLDFAST_KEYS:-./keys}/ca.pem"}
  server: {file: "${HOLDFAST_KEYS:-./keys}/server.pem"}
  server-key: {file: "${HOLDFAST_KEYS:-./keys}/server-key.pem"}
  machine-lab: {file: "${HOLDFAST_KEYS:-./keys}/machine-lab.nk"}
  fabric-lab: {file: "${HOLDFAST_KEYS:-./keys}/fabric-lab.nk"}
  hotplug: {file: "${HOLDFAST_KEYS:-./keys}/hotplug.nk"}
  aer: {file: "${HOLDFAST_KEYS:-./keys}/aer.nk"}
  dpc: {file: "${HOLDFAST_KEYS:-./keys}/dpc.nk"}
  coordinator: {file: "${HOLDFAST_KEYS:-./keys}/coordinator.nk"}
  operator: {file: "${HOLDFAST_KEYS:-./keys}/operator.nk"}
  viewer: {file: "${HOLDFAST_KEYS:-./keys}/viewer.nk"}
  page-password: {file: "${HOLDFAST_KEYS:-./keys}/page.password"}
