# Holdfast for the real PCIe devices of this host, in containers.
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

  # Needs SYS_ADMIN for config space. It checks that a device is unused before a reset, so it sees the host's processes and
  # can open its disks read-only. Uevents arrive only in the host's network namespace.
  fabric:
    extends: {file: common.yaml, service: first-service}
    command: [python, -m, holdfast.services.fabric]
    user: "0:0"
    network_mode: host
    pid: host
    # IPC_LOCK: the watchdog locks its memory. With `ulimits`, the container would not start if Docker cannot raise them.
    # CHOWN: a VFIO node gets its owner back after an unbind.
    cap_add: [SYS_ADMIN, SYS_PTRACE, DAC_READ_SEARCH, IPC_LOCK, CHOWN]
    security_opt: ["apparmor:unconfined"] # Docker's profile forbids writes to /sys
    environment: &on-the-host
      HOLDFAST_NATS_URL: nats://127.0.0.1:${HOLDFAST_PORT:-4222}
      HOLDFAST_HARDWARE: linux
      HOLDFAST_HOSTS: ${HOLDFAST_HOST:?set it to the host name that the keys were created for}
      HOLDFAST_MODE: ${HOLDFAST_MODE:-observe}
      HOLDFAST_OWN: ${HOLDFAST_OWN:-}
      HOLDFAST_OVERRIDE: ${HOLDFAST_OVERRIDE:-}
      HOLDFAST_SECOND_STAGE: ${HOLDFAST_SECOND_STAGE:-on}
      HOLDFAST_INJECT: ${HOLDFAST_INJECT:-}
      HOLDFAST_LEDGER: /state/ledger # owned by root, which has no DAC_OVERRIDE here
      HOLDFAST_INSTANCE: fabric
      HOLDFAST_HEALTH: 127.0.0.1:9461
    device_cgroup_rules: ["b *:* r"]
    volumes:
      - /dev:/dev:ro
      - /dev/vfio:/dev/vfio
      - /sys:/sys
      - /run/holdfast:/run/holdfast
      - /lib/modules:/lib/modules:ro # shows which drivers can reset their slot
      - /run/udev:/run/udev # for the rules that keep interface names
      - fabric:/state
    secrets: [ca, {source: fabric-host, target: credential}]
    depends_on: &after-the-bus
      nats: {condition: service_healthy}

  # Reads the kernel log (SYSLOG), and binds and unbinds drivers. It reads kernel stacks and open files in /proc to find
  # what a removal is waiting for.
  kernel:
    extends: {file: common.yaml, service: service}
    command: [python, -m, holdfast.services.kernel]
    user: "0:0"
    network_mode: host
    pid: host
    cap_add: [SYS_ADMIN, SYSLOG, SYS_PTRACE, DAC_READ_SEARCH, CHOWN]
    security_opt: ["apparmor:unconfined"]
    environment:
      <<: *on-the-host
      HOLDFAST_INSTANCE: kernel
      HOLDFAST_HEALTH: 127.0.0.1:9466
    devices: [/dev/kmsg]
    volumes:
      - /dev/vfio:/dev/vfio
      - /sys:/sys
      - /run/holdfast:/run/holdfast
      - /run/udev:/run/udev:ro # it restores the mode of a VFIO node only after udev has set it
      - fabric:/state # for the list of cards
    secrets: [ca, {source: kernel-host, target: credential}]
    depends_on: &above-the-fabric
      fabric: {condition: service_healthy}

  coordinator:
    extends: {file: common.yaml, service: service}
    command: [python, -m, holdfast.services.coordinator]
    environment: &of-the-host
      HOLDFAST_HOSTS: ${HOLDFAST_HOST:?set it to the host name that the keys were created for}
      HOLDFAST_INSTANCE: coordinator
      HOLDFAST_HEALTH: 0.0.0.0:9465
    ports: ["127.0.0.1:9465:9465"]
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
    ports: ["127.0.0.1:9462:9462"]
    secrets: [ca, {source: hotplug-host, target: credential}]
    depends_on: *above-the-fabric

  # Returns the slots to pciehp if the fabric's container dies, and the fabric's own watchdog with it.
  watchdog:
    extends: {file: common.yaml, service: container}
    pull_policy: never
    restart: unless-stopped
    logging: {driver: json-file, options: {max-size: 1m}}
    profiles: [protect]
    command: [python, -m, holdfast.services.fabric.linux.protect.standby, /run/holdfast]
    user: "0:0"
    network_mode: none
    pid: host
    cap_add: [SYS_ADMIN, SYS_PTRACE, IPC_LOCK]
    security_opt: ["apparmor:unconfined"]
    environment: {LC_ALL: C, MALLOC_ARENA_MAX: 1}  # all of its memory is locked
    volumes:
      - /sys:/sys
      - /run/holdfast:/run/holdfast
    depends_on: *above-the-fabric

  aer:
    extends: {file: common.yaml, service: service}
    profiles: [own]
    command: [python, -m, holdfast.services.aer]
    environment:
      <<: *of-the-host
      HOLDFAST_INSTANCE: aer
      HOLDFAST_HEALTH: 0.0.0.0:9463
    ports: ["127.0.0.1:9463:9463"]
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
    ports: ["127.0.0.1:9464:9464"]
    secrets: [ca, {source: dpc-host, target: credential}]
    depends_on: *above-the-fabric

  # Publishes the host's summary, and serves the metrics of all services at HOLDFAST_METRICS. It is on the host's network, to
  # reach the fabric and the kernel service. The other services publish their ports for it.
  monitor:
    extends: {file: common.yaml, service: service}
    command: [python, -m, holdfast.services.monitor]
    network_mode: host
    environment:
      HOLDFAST_NATS_URL: nats://127.0.0.1:${HOLDFAST_PORT:-4222}
      HOLDFAST_HOSTS: ${HOLDFAST_HOST:?set it to the host name that the keys were created for}
      HOLDFAST_INSTANCE: monitor
      HOLDFAST_METRICS: ${HOLDFAST_METRICS:-127.0.0.1:9468}
      HOLDFAST_METRICS_SOURCES: ${HOLDFAST_METRICS_SOURCES:-}
    secrets: [ca, {source: monitor, target: credential}]
    depends_on: *above-the-fabric

  # The web UI, at http://127.0.0.1:9480. Log in with any user name and the password in keys/page.password.
  page:
    extends: {file: common.yaml, service: service}
    command: [python, -m, holdfast.services.page]
    environment:
      HOLDFAST_INSTANCE: page
      HOLDFAST_HOSTS: ${HOLDFAST_HOST:?set it to the host name that the keys were created for}
      HOLDFAST_HEALTH: 0.0.0.0:9467
      HOLDFAST_PAGE: 0.0.0.0:9480
      HOLDFAST_PAGE_PASSWORD: /run/secrets/password
    ports: ["127.0.0.1:${HOLDFAST_PAGE_PORT:-9480}:9480", "127.0.0.1:9467:9467"]
    secrets: [ca, {source: viewer, target: credential}, {source: page-password, target: password}]
    # `up -d` returns when the last container has started. So this one waits for the coordinator.
    depends_on:
      coordinator: {condition: service_healthy}

  # The CLI, with the operator's key: docker-compose run --rm holdfast status
  holdfast:
    extends: {file: common.yaml, service: holdfast}
    profiles: [command]
    entrypoint: [holdfast]
    command: [--help]
    environment:
      HOLDFAST_HOST: ${HOLDFAST_HOST:?set it to the host name that the keys were created for}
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
  monitor: {file: "${HOLDFAST_KEYS:-./keys}/monitor.nk"}
  operator: {file: "${HOLDFAST_KEYS:-./keys}/operator.nk"}
  viewer: {file: "${HOLDFAST_KEYS:-./keys}/viewer.nk"}
  page-password: {file: "${HOLDFAST_KEYS:-./keys}/page.password"}
