# Container definitions that the compose files share. This file is not started directly.
services:
  # Every container of Holdfast's image: read-only except for volumes, and without any privileges.
  container:
    image: &image ${HOLDFAST_IMAGE:-holdfast:0.11.0}
    # Process 1 ignores SIGTERM until it has installed a handler. With an init process, a container that is stopped in
    # its first second exits at once (143), and is not killed at the end of its grace period.
    init: true
    read_only: true
    tmpfs: /tmp
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    environment:
      HOLDFAST_NATS_URL: nats://nats:4222
      HOLDFAST_NATS_CREDENTIAL: /run/secrets/credential
      HOLDFAST_NATS_CA: /run/secrets/ca
      HOLDFAST_TLS: "${HOLDFAST_TLS:-on}"

  # A service: it is restarted, has a health check, and gets time to shut down.
  base-service:
    extends: {service: container}
    environment:
      HOLDFAST_LOG_LEVEL: ${HOLDFAST_LOG_LEVEL:-info}
      HOLDFAST_LOG_FORMAT: ${HOLDFAST_LOG_FORMAT:-json}
    # Another topology recreates every service. Compose would give up on one that a broken file had left unhealthy.
    labels: {holdfast.topology: "${HOLDFAST_TOPOLOGY:-}"}
    healthcheck:
      test: [CMD, probe]
      interval: 3s
      timeout: 3s
      retries: 3
      start_period: 30s
    restart: unless-stopped
    # It finishes its hardware command and its close (6 s), cancels the remaining tasks (2 s), releases its hosts and
    # flushes its events (5 s each if NATS is unreachable).
    stop_grace_period: 20s
    logging: &logging
      driver: json-file
      options: {max-size: 10m, max-file: "5"}

  # Compose 2 would try to pull the image for each service before it builds it, and print each failure. Only the container
  # that builds the image may pull it, which is needed if HOLDFAST_IMAGE is in a registry.
  service:
    extends: {service: base-service}
    pull_policy: never

  # The container that builds the image, as a command or as a service. Each compose file has one, which starts first:
  # Compose 2 builds for all services at once, and builds of the same tag can collide.
  holdfast:
    extends: {service: container}
    build: &build
      context: ..
      dockerfile: deploy/Dockerfile
      labels: {holdfast.built-as: *image}  # deploy/compose does not build over an image that a user has named
      args:
        PYTHON_IMAGE: ${PYTHON_IMAGE:-python:3.15-slim-trixie}
        BUILDER_IMAGE: ${BUILDER_IMAGE:-}

  first-service:
    extends: {service: base-service}
    build: *build

  # Third-party images use their minor release's tag, so `docker-compose pull nats` gets security fixes. Prometheus has no
  # such tag, and is pinned to a release with long-term support.
  nats-server:
    image: ${NATS_IMAGE:-nats:2.15-alpine}
    entrypoint: [sh, /etc/nats/json-log]
    command: [nats-server, --config, /etc/nats/nats.conf]
    volumes:
      - {type: bind, source: ./nats/json-log, target: /etc/nats/json-log, read_only: true}
    # With these labels a new release recreates the server, which then reads the renewed permissions.
    labels: &release {holdfast.image: *image, holdfast.release: 0.11.0}
    environment:
      GOMAXPROCS: 16  # with one thread per core, heartbeats queue behind a flood
      HOLDFAST_LOG_FORMAT: ${HOLDFAST_LOG_FORMAT:-json}
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    healthcheck:
      test: [CMD, wget, -q, -O, /dev/null, "http://127.0.0.1:8222/healthz?js-enabled-only=true"]
      interval: 2s
      timeout: 3s
      retries: 5
      start_period: 10s
    restart: unless-stopped
    stop_grace_period: 20s
    logging: *logging

  # A NATS server with the users of the key directory.
  nats:
    extends: {service: nats-server}
    # The long mount syntax fails if the file is missing. The short one would create a directory in its place.
    volumes:
      - {type: bind, source: "./nats/tls-${HOLDFAST_TLS:-on}.conf", target: /etc/nats/tls.conf, read_only: true}
      - {type: bind, source: "${HOLDFAST_KEYS:-./keys}/users.conf", target: /etc/nats/users.conf, read_only: true}

  # The rest is the profile `observability`. Only the monitor has the metrics for unstable cards and slow links.
  monitor:
    extends: {service: service}
    profiles: [observability]
    command: [python, -m, holdfast.services.monitor]
    environment:
      HOLDFAST_INSTANCE: monitor
      HOLDFAST_METRICS: 0.0.0.0:9468

  check:
    extends: {service: service}
    profiles: [observability]
    command: [sh, /etc/holdfast/serve-check]
    healthcheck:
      test: [CMD, test, -e, /tmp/served/metrics]
    volumes:
      - {type: bind, source: ./observability/serve-check, target: /etc/holdfast/serve-check, read_only: true}

  # Prometheus and Grafana listen on this machine only.
  prometheus:
    image: ${PROMETHEUS_IMAGE:-prom/prometheus:v3.13.2}
    profiles: [observability]
    labels: *release  # a new release recreates it, so that it reads the new rules and targets
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    volumes:
      - {type: bind, source: ./observability/prometheus.yml, target: /etc/prometheus/prometheus.yml, read_only: true}
      - {type: bind, source: ./observability/alerts.yml, target: /etc/prometheus/alerts.yml, read_only: true}
      - prometheus:/prometheus
    ports: ["127.0.0.1:${PROMETHEUS_PORT:-9090}:9090"]
    restart: unless-stopped
    logging: *logging

  grafana:
    image: ${GRAFANA_IMAGE:-grafana/grafana:12.4}
    profiles: [observability]
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    # There is no account and so no default password. Every visitor has read-only access.
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_SECURITY_DISABLE_INITIAL_ADMIN_CREATION: "true"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
    volumes:
      - {type: bind, source: ./observability/grafana/provisioning, target: /etc/grafana/provisioning, read_only: true}
      - {type: bind, source: ./observability/grafana/dashboards, target: /var/lib/grafana/dashboards, read_only: true}
    ports: ["127.0.0.1:${GRAFANA_PORT:-3000}:3000"]
    restart: unless-stopped
    logging: *logging
