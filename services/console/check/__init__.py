"""`holdfast check`: read a host's registers, cards, kernel log, ledger and services. Start with `health_scan`."""
