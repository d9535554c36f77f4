# Holdfast with the simulator. In this directory:
#
#   docker-compose up --build   builds the image, creates the keys and starts the services
#   docker-compose down
#
# docs/reference/containers.md lists the variables.
#
# Each container mounts only its own keys. They need the short mount syntax, which Docker resolves when a container starts:
# a secret or a long mount must exist when Compose creates the container, and that can be before `keys` has run.
x-ca: &ca ${HOLDFAST_KEYS:-./keys}/ca.pem:/run/secrets/ca:ro

services:
  # Checks that the volumes are this checkout's, creates the missing keys, renews the permissions and the certificate, and exits.
  keys:
    extends: {file: common.yaml, service: holdfast}
    entrypoint: [sh, /etc/holdfast/manage-keys]
    command: [init, /keys, --if-missing, --hosts, lab, --json]
    user: "0:0"
    cap_add: [CHOWN, SETUID, SETGID]
    network_mode: none
    volumes:
      - ${HOLDFAST_KEYS:-./keys}:/keys
      - fabric:/var/lib/holdfast
      - {type: bind, source: ./manage-keys, target: /etc/holdfast/manage-keys, read_only: true}

  nats:
    extends: {file: common.yaml, service: nats-server}
    volumes:
      - {type: bind, source: ./nats/nats.conf, target: /etc/nats/nats.conf, read_only: true}
      - {type: bind, source: "./nats/tls-${HOLDFAST_TLS:-on}.conf", target: /etc/nats/tls.conf, read_only: true}
      - nats:/data
      - *ca
      - ${HOLDFAST_KEYS:-./keys}/server.pem:/run/secrets/server:ro
      - ${HOLDFAST_KEYS:-./keys}/server-key.pem:/run/secrets/server-key:ro
      - ${HOLDFAST_KEYS:-./keys}/users.conf:/etc/nats/users.conf:ro
    ports:
      - "127.0.0.1:${HOLDFAST_PORT:-4222}:4222"
      - "127.0.0.1:${HOLDFAST_MONITOR_PORT:-8222}:8222"
    depends_on:
      keys: {condition: service_completed_successfully}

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
        bind: {propagation: rprivate}  # the default; without it, Compose 2 creates a missing source as a directory
        read_only: true
      - *ca
      - ${HOLDFAST_KEYS:-./keys}/machine-lab.nk:/run/secrets/credential:ro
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
      - *ca
      - ${HOLDFAST_KEYS:-./keys}/fabric-lab.nk:/run/secrets/credential:ro
    # With a link, Compose 1 recreates the fabric with the simulator. It would give up on one that is still unhealthy.
    links: [machine]
    depends_on:
      nats: {condition: service_healthy}
      machine: {condition: service_healthy}

  hotplug:
    extends: {file: common.yaml, service: service}
    command: [python, -m, holdfast.services.hotplug]
    environment:
      HOLDFAST_INSTANCE: hotplug
      HOLDFAST_HEALTH: 0.0.0.0:9462
    volumes:
      - *ca
      - ${HOLDFAST_KEYS:-./keys}/hotplug.nk:/run/secrets/credential:ro
    depends_on: &above-the-fabric
      fabric: {condition: service_healthy}

  aer:
    extends: {file: common.yaml, service: service}
    command: [python, -m, holdfast.services.aer]
    environment:
      HOLDFAST_INSTANCE: aer
      HOLDFAST_HEALTH: 0.0.0.0:9463
    volumes:
      - *ca
      - ${HOLDFAST_KEYS:-./keys}/aer.nk:/run/secrets/credential:ro
    depends_on: *above-the-fabric

  dpc:
    extends: {file: common.yaml, service: service}
    command: [python, -m, holdfast.services.dpc]
    environment:
      HOLDFAST_INSTANCE: dpc
      HOLDFAST_HEALTH: 0.0.0.0:9464
    volumes:
      - *ca
      - ${HOLDFAST_KEYS:-./keys}/dpc.nk:/run/secrets/credential:ro
    depends_on: *above-the-fabric

  # Started last, so that it stops before the services that it sends requests to.
  coordinator:
    extends: {file: common.yaml, service: service}
    command: [python, -m, holdfast.services.coordinator]
    environment:
      HOLDFAST_INSTANCE: coordinator
      HOLDFAST_HEALTH: 0.0.0.0:9465
    volumes:
      - *ca
      - ${HOLDFAST_KEYS:-./keys}/coordinator.nk:/run/secrets/credential:ro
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
    volumes:
      - *ca
      - ${HOLDFAST_KEYS:-./keys}/viewer.nk:/run/secrets/credential:ro
      - ${HOLDFAST_KEYS:-./keys}/page.password:/run/secrets/password:ro
    # `up -d` returns when the last container has started. So this one waits until an injected error would be recovered.
    depends_on:
      hotplug: {condition: service_healthy}
      aer: {condition: service_healthy}
      dpc: {condition: service_healthy}
      coordinator: {condition: service_healthy}

  # The CLI, with the operator's key: docker-compose run --rm holdfast status
  holdfast:
    extends: {file: common.yaml, service: holdfast}
    profiles: [command]
    entrypoint: [holdfast]
    command: [--help]
    volumes:
      - {type: bind, source: "${HOLDFAST_KEYS:-./keys}/ca.pem", target: /run/secrets/ca, read_only: true}
      - {type: bind, source: "${HOLDFAST_KEYS:-./keys}/operator.nk", target: /run/secrets/credential, read_only: true}

  monitor:
    extends: {file: common.yaml, service: monitor}
    environment:
      HOLDFAST_METRICS_SOURCES: machine=machine:9460
    volumes:
      - *ca
      - ${HOLDFAST_KEYS:-./keys}/monitor.nk:/run/secrets/credential:ro
    depends_on: *above-the-fabric

  check:
    extends: {file: common.yaml, service: check}
    volumes:
      - *ca
      - ${HOLDFAST_KEYS:-./keys}/viewer.nk:/run/secrets/credential:ro
    depends_on:
      coordinator: {condition: service_started}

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
