# One image for all services (python -m holdfast.services.<name>) and the `holdfast` command.
# It builds with and without BuildKit. Build it from the project's root: see common.yaml.
ARG PYTHON_IMAGE=python:3.15-slim-trixie
# A site with its own package index, or none, can use its own builder image. Only the installed packages are copied from
# it. It must have the same Python at the same path. Default: PYTHON_IMAGE.
ARG BUILDER_IMAGE=

FROM ${BUILDER_IMAGE:-${PYTHON_IMAGE}} AS builder
WORKDIR /build
RUN python -m venv /opt/holdfast
ENV PATH=/opt/holdfast/bin:$PATH
# The dependencies have their own layer, because they change less often than the code.
COPY pyproject.toml constraints.txt ./
RUN python -c "import tomllib; print(*tomllib.load(open('pyproject.toml', 'rb'))['project']['dependencies'], sep='\n')" \
      > requirements.txt \
 && pip install --no-cache-dir --constraint constraints.txt --requirement requirements.txt
COPY . .
RUN pip install --no-cache-dir --no-deps . \
 && pip uninstall --yes pip setuptools \
 && install -m 0755 deploy/probe.py /opt/holdfast/bin/probe

FROM ${PYTHON_IMAGE}
COPY --from=builder /opt/holdfast /opt/holdfast
ENV PATH=/opt/holdfast/bin:$PATH
# The filesystem is read-only at run time, so compile everything that a service imports now (the slim images leave the
# standard library uncompiled). This also checks that every service starts with the installed packages.
RUN for service in machine fabric hotplug aer dpc coordinator page monitor; do python -m holdfast.services.$service --print-config >/dev/null || exit; done \
 && holdfast --help >/dev/null && python -c "import http.client" \
 && install -d -o 10001 -g 10001 -m 0750 /run/holdfast /var/lib/holdfast
# A new volume takes its owner from these directories.
ENV PYTHONUNBUFFERED=1 \
    HOLDFAST_MACHINE_SOCKET=/run/holdfast/machine.sock \
    HOLDFAST_LEDGER=/var/lib/holdfast/ledger \
    HOLDFAST_TOPOLOGY=/etc/holdfast/topology.toml
USER 10001:10001
CMD ["holdfast", "--help"]
