"""The web UI: a live view of the ports of one or more hosts.

It reads the same data as `holdfast status`, `timeline`, `logs` and `explain --html`, with their functions and as the
NATS user `viewer`, and makes no decisions. Start with `site`, which has every URL. `hosts` decides which of
`overview` and `host_watch` keep the `view_state` up to date, and `files` has the code that runs in the browser.
"""
