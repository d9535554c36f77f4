#!/bin/bash
# An operator's script for release 0.3.0. It must keep running unchanged against `holdfast up`.
set -euxo pipefail
field() { python -c "import json, sys; print(json.loads(sys.stdin.readline())$1)"; }

[ "$(holdfast status 3b:00.0 --json | field '["ports"][0]["port"]')" = 0000:00:02.0 ]
holdfast lease list
holdfast hold slot:42 --dry-run
lease=$(holdfast hold 5e:00.0 --wait 1m --disable-error-reporting --accept revision --json -- true | field '["lease"]')
holdfast lease show "$lease"
holdfast logs "$lease" --json | grep lease.masked
holdfast reset 3b:00.0 --subtree --method bus --yes
holdfast history 3b:00.0 --since 1h --json | grep recovery.closed
holdfast history --since 3600 --limit 1
holdfast status ee:00.0 && exit 1 || [ $? = 5 ]
holdfast reset 3b:00.0 --method kick && exit 1 || [ $? = 2 ]
holdfast explore --seeds 1 --json | field '["digest"]'
holdfast inject link_flap 04:00.0 --for 50ms
