# Two commands matter: `make run` (set up, replay a real failure) and `make test` (set up, check, test).
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
REQUIRE_QEMU := tests/require qemu-system-x86_64=qemu-system-x86 gcc=gcc
# ONLY=FILE limits a tier to the tests that the file lists, as in CI. It may also list cases of `make chaos`.
SELECTION := $(if $(ONLY),--only="$(ONLY)" -m 'not campaign')

# The tests start hundreds of processes. Cache their bytecode, even if the environment disables that.
unexport PYTHONDONTWRITEBYTECODE

# `make -j run test` would install into the same directory twice at once.
.NOTPARALLEL:

.PHONY: run test test-system test-deploy test-guest demo-guest compare-guest differ-guest campaign chaos nightly mutants soak check format constraints clean setup deb packages

# The shell may have the settings of a real host, which the simulator would refuse.
unexport $(filter-out HOLDFAST_TEST_%,$(filter HOLDFAST_%,$(.VARIABLES)))

run: $(VENV)/.run
	$(BIN)/holdfast demo

# The three tiers of tests/tiers.py. This one needs only Python.
test: check
	$(BIN)/pytest --tier fast -n auto --maxprocesses 8 --dist worksteal

# Four workers, because these tests mostly wait for real processes. The tests of a file share its stacks, so they run on one
# worker. Files with stacks run early, so that no worker starts a long file at the end.
test-system: setup
	@tests/require chromium,chromium-browser,google-chrome=chromium lspci=pciutils promtool=prometheus \
		docker-compose,docker=docker-compose rpmbuild=rpm rpmlint=rpmlint lintian=lintian \
		slurmctld=slurmctld slurmd=slurmd ip=iproute2 strace=strace man=man-db faketime=faketime
	$(BIN)/pytest --tier system -n 4 --dist loadfile --no-loadscope-reorder $(SELECTION)

# A real Linux kernel with hotplug slots, emulated by QEMU; GUEST_KERNEL=7.3 selects another. One guest runs at a time,
# because some have short timeouts, which they miss beside a second guest on two cores.
test-guest: setup
	@$(REQUIRE_QEMU)
	$(BIN)/pytest --tier guest $(SELECTION)

# Before a release: the long combinations that the tiers leave out, every simulated stack as real processes, newer kernels.
# Also check for security advisories for the images in deploy/common.yaml, the packages in constraints.txt, and
# those in deploy/packages/pins.toml.
campaign: setup
	$(BIN)/pytest -n 2 --dist loadfile --no-loadscope-reorder -m campaign
	FLEETS=processes $(BIN)/pytest -n 2 --dist loadfile --no-loadscope-reorder -m 'not chaos and not deploy' tests/integration
	ROUNDS=20 BUSY_LOOPS=2 $(BIN)/pytest tests/docs/test_races.py
	ROUNDS=5 $(BIN)/pytest -m '' tests/large_host/test_overload.py
	HUB_OUTAGE_S=600 $(BIN)/pytest tests/integration/fleet/test_hub.py -k works_without
	ROUNDS=50 $(BIN)/pytest tests/guest/test_rounds.py
	GUEST_KERNEL=5.10 ROUNDS=30 $(BIN)/pytest tests/guest/test_late_service.py
	ROUNDS=20 $(BIN)/pytest tests/guest/test_protect.py -k without_presence_pins
	GUEST_KERNEL=6.12 ROUNDS=20 $(BIN)/pytest tests/guest/test_protect.py -k without_presence_pins
	GUEST_KERNEL=6.18 ROUNDS=50 $(BIN)/pytest -m '' tests/guest
	GUEST_KERNEL=7.3 ROUNDS=50 $(BIN)/pytest -m '' tests/guest

# Real processes under random faults for an hour, or for SOAK="--minutes 5 --seed 7". Finds leftover state and leaks.
soak: setup
	$(BIN)/python -m tests.soak $(SOAK)

# Kills and freezes every service, NATS and a hold's client at every failpoint, then disables each guard in turn.
# Four workers, because the test cases mostly wait.
chaos: setup
	$(BIN)/pytest -n 4 --dist worksteal -m '' tests/chaos

# The sweep and a million seeded runs; continues after a stop. Fewer: NIGHTLY="guard own" EXPLORE="--seeds 2500"
NIGHTLY ?= sweep healthy protect guard own
nightly: setup
	$(BIN)/python -m tests.simulation.nightly --parts $(NIGHTLY) $(EXPLORE)

# Simulates each mutant until it violates an invariant, and writes the table in tests/simulation/mutants.md.
mutants: setup
	$(BIN)/python -m tests.simulation.hunt

# Builds the image and runs both compose files with real containers.
test-deploy: setup
	@tests/require docker=docker.io
	$(BIN)/pytest -m deploy -s tests/deploy

# The same firmware-first recovery on a real kernel in QEMU: first with Linux alone, then with Holdfast in mode protect.
demo-guest: setup
	@$(REQUIRE_QEMU)
	$(BIN)/python -m tests.guest.recovery.demo

# One table of Linux alone beside mode protect, on real kernels. COMPARE="--checks same mirror" selects sections.
compare-guest: setup
	@$(REQUIRE_QEMU)
	$(BIN)/python -m tests.guest.server $(COMPARE)

# Random events in a real kernel's slots, with Linux alone and in mode protect: DIFFER="--kernel 7.3 --seeds 100"
differ-guest: setup
	@$(REQUIRE_QEMU)
	$(BIN)/python -m tests.guest.differential $(DIFFER)

# Builds the .deb and the RPM for x86-64 and arm64 into dist/; see docs/install.md. PACKAGES=--help lists the options.
packages: setup
	$(BIN)/python -m deploy.packages.build $(PACKAGES)

# Only the .deb for this machine's architecture.
deb: setup
	$(BIN)/python -m deploy.packages.build --format deb --architecture $$(dpkg --print-architecture)

check: setup
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy
	$(BIN)/lint-imports

format: setup
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

setup: $(VENV)/.dev

# Reinstalls when the dependencies change. The package itself is an editable install.
ifeq ($(realpath $(BIN)/python),)
.PHONY: $(VENV)/.run $(VENV)/.dev  # an upgrade of the system may have removed that Python
endif

$(VENV)/.run: pyproject.toml constraints.txt
	@sh deploy/make-venv "$(PYTHON)" $(VENV) embedded
	@touch $@

$(VENV)/.dev: pyproject.toml constraints.txt
	@sh deploy/make-venv "$(PYTHON)" $(VENV) dev
	@touch $@ $(VENV)/.run

constraints: setup
	$(BIN)/pip install --quiet --upgrade --upgrade-strategy eager --editable '.[dev]'
	(head -n 1 constraints.txt; $(BIN)/pip freeze --exclude-editable) > constraints.new && mv constraints.new constraints.txt
	$(BIN)/python -m deploy.packages.pins

clean:
	rm -rf $(VENV) build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .import_linter_cache
