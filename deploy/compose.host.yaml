# Holdfast on this very host, in containers. Its own kernel keeps the ports, but for those that are taken off it.
#
#   holdfast keys init deploy/keys --hosts "$(hostname -s)"      once; the name may have letters, digits, - and _
#   export HOLDFAST_HOST="$(hostname -s)"
#   docker-compose -f deploy/compose.host.yaml up -d             or: docker compose …
#   docker-compose -f deploy/compose.host.yaml run --rm holdfast doctor
#
# HOLDFAST_MODE defaults to observe, which is read-only. The recommended mode is protect, which needs the hotplug service:
#
#   HOLDFAST_MODE=protect docker-compose -f deploy/compose.host.yaml --profile protect up -d
#
# guard needs no profile. own needs HOLDFAST_OWN and --profile own. The other settings are those of compose.yaml.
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

  # It reads and writes config space (SYS_ADMIN), and looks who uses a device before it is reset: that is why it sees all
  # processes of the host, and may open its disks for reading. Uevents are told in the host's network alone, where the bus has its published port.
  fabric:
    extends: {file: common.yaml, service: service}
    command: [python, -m, holdfast.services.fabric]
    user: "0:0"
    network_mode: host
    pid: host
    cap_add: [SYS_ADMIN, SYS_PTRACE, DAC_READ_SEARCH]
    security_opt: ["apparmor:unconfined"] # Docker's profile lets nobody write below /sys
    environment: &on-the-host
      HOLDFAST_NATS_URL: nats://127.0.0.1:${HOLDFAST_PORT:-4222}
      HOLDFAST_HARDWARE: linux
      HOLDFAST_HOSTS: ${HOLDFAST_HOST:?the name that the keys were made for}
      HOLDFAST_MODE: ${HOLDFAST_MODE:-observe}
      HOLDFAST_OWN: ${HOLDFAST_OWN:-}
      HOLDFAST_SECOND_STAGE: ${HOLDFAST_SECOND_STAGE:-on}
      HOLDFAST_LEDGER: /state/ledger # root's own: without further capabilities it may not write what is another's
      HOLDFAST_INSTANCE: fabric
      HOLDFAST_HEALTH: 127.0.0.1:9461
    device_cgroup_rules: ["b *:* r"]
    volumes:
      - /dev:/dev:ro
      - /sys:/sys
      - /run/holdfast:/run/holdfast
      - fabric:/state
    secrets: [ca, {source: fabric-host, target: credential}]
    depends_on: &after-the-bus
      nats: {condition: service_healthy}

  # It reads the kernel's log (SYSLOG), and binds and unbinds drivers. What a removal waits for stands in /proc: in the
  # stack of a thread of the kernel, and in the open files of all programs.
  kernel:
    extends: {file: common.yaml, service: service}
    command: [python, -m, holdfast.services.kernel]
    user: "0:0"
    network_mode: host
    pid: host
    cap_add: [SYS_ADMIN, SYSLOG, SYS_PTRACE, DAC_READ_SEARCH]
    security_opt: ["apparmor:unconfined"]
    environment:
      <<: *on-the-host
      HOLDFAST_INSTANCE: kernel
      HOLDFAST_HEALTH: 127.0.0.1:9466
    devices: [/dev/kmsg]
    volumes:
      - /sys:/sys
      - /run/holdfast:/run/holdfast
    secrets: [ca, {source: kernel-host, target: credential}]
    depends_on: &above-the-fabric
      fabric: {condition: service_healthy}

  coordinator:
    extends: {file: common.yaml, service: service}
    command: [python, -m, holdfast.services.coordinator]
    environment: &of-the-host
      HOLDFAST_HOSTS: ${HOLDFAST_HOST:?the name that the keys were made for}
      HOLDFAST_INSTANCE: coordinator
      HOLDFAST_HEALTH: 0.0.0.0:9465
    secrets: [ca, {source: coordinator-host, target: credential}]
    depends_on: *above-the-fabric

  hotplug:
    extends: {file: common.yaml, service: service}
    profiles: [protect, own]
    command: [python, -m, holdfast.services.hotplug]
    environment:
      <<: *of-the-host
      HOLDFAST_INSTANCE: hotplug
      HOLDFAST_HEALTH: 0.0.0.0:9462
    secrets: [ca, {source: hotplug-host, target: credential}]
    depends_on: *above-the-fabric

  aer:
    extends: {file: common.yaml, service: service}
    profiles: [own]
    command: [python, -m, holdfast.services.aer]
    environment:
      <<: *of-the-host
      HOLDFAST_INSTANCE: aer
      HOLDFAST_HEALTH: 0.0.0.0:9463
    secrets: [ca, {source: aer-host, target: credential}]
    depends_on: *above-the-fabric

  dpc:
    extends: {file: common.yaml, service: service}
    profiles: [own]
    command: [python, -m, holdfast.services.dpc]
    environment:
      <<: *of-the-host
      HOLDFAST_INSTANCE: dpc
      HOLDFAST_HEALTH: 0.0.0.0:9464
    secrets: [ca, {source: dpc-host, target: credential}]
    depends_on: *above-the-fabric

  # The page that shows the ports: http://127.0.0.1:9480. It asks for the password in page.password, beside the keys; the name
  # does not matter.
  page:
    extends: {file: common.yaml, service: service}
    command: [python, -m, holdfast.services.page]
    environment:
      HOLDFAST_INSTANCE: page
      HOLDFAST_HOSTS: ${HOLDFAST_HOST:?the name that the keys were made for}
      HOLDFAST_HEALTH: 0.0.0.0:9467
      HOLDFAST_PAGE: 0.0.0.0:9480
      HOLDFAST_PAGE_PASSWORD: /run/secrets/password
    ports: ["127.0.0.1:${HOLDFAST_PAGE_PORT:-9480}:9480"]
    secrets: [ca, {source: viewer, target: credential}, {source: page-password, target: password}]
    depends_on: *above-the-fabric

  # The command, as operator: docker-compose run --rm holdfast status
  holdfast:
    extends: {file: common.yaml, service: holdfast}
    profiles: [command]
    entrypoint: [holdfast]
    command: [--help]
    environment:
      HOLDFAST_HOST: ${HOLDFAST_HOST:?the name that the keys were made for}
    secrets: [ca, {source: operator, target: credential}]

volumes:
  nats:
  fabric:

secrets:
  ca: {file: "${HOLDFAST_KEYS:-./keys}/ca.pem"}
  server: {file: "${HOLDFAST_KEYS:-./keys}/server.pem"}
  server-key: {file: "${HOLDFAST_KEYS:-./keys}/server-key.pem"}
  fabric-host: {file: "${HOLDFAST_KEYS:-./keys}/fabric-${HOLDFAST_HOST}.nk"}
  kernel-host: {file: "${HOLDFAST_KEYS:-./keys}/kernel-${HOLDFAST_HOST}.nk"}
  hotplug-host: {file: "${HOLDFAST_KEYS:-./keys}/hotplug-${HOLDFAST_HOST}.nk"}
  aer-host: {file: "${HOLDFAST_KEYS:-./keys}/aer-${HOLDFAST_HOST}.nk"}
  dpc-host: {file: "${HOLDFAST_KEYS:-./keys}/dpc-${HOLDFAST_HOST}.nk"}
  coordinator-host: {file: "${HOLDFAST_KEYS:-./keys}/coordinator-${HOLDFAST_HOST}.nk"}
  operator: {file: "${HOLDFAST_KEYS:-./keys}/operator.nk"}
  viewer: {file: "${HOLDFAST_KEYS:-./keys}/viewer.nk"}
  page-password: {file: "${HOLDFAST_KEYS:-./keys}/page.password"}
