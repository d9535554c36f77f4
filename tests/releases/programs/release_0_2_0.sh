#!/bin/bash
# An operator's script for release 0.2.0. It must keep running unchanged against `holdfast up`.
set -euxo pipefail
field() { python -c "import json, sys; print(json.loads(sys.stdin.readline())$1)"; }

holdfast --tls auto status --timeout inf
holdfast leases --json
holdfast hold 5e:00.0 3b:00.0 --wait inf --quiet-errors --max 300 -- true
[ "$(holdfast reset 3b:00.0 --domain --method bus --yes --wait 60 --json | field '["verdicts"]["0000:3b:00.0"]')" = kept ]
[ "$(holdfast lease show --json | field '["outcomes"][0]["result"]')" = recovered ]
holdfast hold 5e:00.0 -- sh -c 'exit 9' || [ $? = 9 ]
holdfast hold 5e:00.0 -- sh -c 'env -u HOLDFAST_LEASE holdfast reset 5e:00.0 --yes' && exit 1 || [ $? = 4 ]
holdfast power off 'Slot(42)' </dev/null
holdfast power on 'Slot(42)' --yes
holdfast quarantine release 'Slot(42)' --yes && exit 1 || [ $? = 5 ]
holdfast keys init keys-0.2.0 --hosts lab
holdfast keys add keys-0.2.0 alice --may look
holdfast keys show keys-0.2.0 --json | grep alice
holdfast asyncapi --output asyncapi.json
[ "$(holdfast doctor --json | field '["grade"]')" = ok ]
holdfast inject dpc 'Slot(1)' --reason uncorrectable
