#!/bin/sh
# Simulates loading an FPGA bitstream: the card's link goes down for a few seconds.
#
#   load-bitstream.sh                                  hotplug removes the card and adds it again
#   holdfast hold 5e:00.0 -- load-bitstream.sh         the card keeps its driver and its name
set -e
card=${1:-5e:00.0}
holdfast inject link_flap "$card" --for 3
sleep 5
if [ -z "$HOLDFAST_LEASE" ]; then
  fate() { holdfast history "$card" | grep -E 'device (removed|added)' | tail -n 2; }
  until fate | tail -n 1 | grep -q added; do sleep 1; done
  echo "$card was not held, so hotplug removed it and added it again:"
  fate
fi
