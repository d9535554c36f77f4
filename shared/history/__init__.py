"""Present stored events to people: as sentences, as the log of one lease, or as a timeline.

This package only reads events. Their timestamps are for display and never drive a decision. Start with `text`, which
has a sentence for each event type. `search` finds the events of one lease, `outage` its beginning and its result,
`chronology` orders events, `lease_log` and `timeline` arrange them, and `printing` writes to the terminal.
`lease_summaries` and `event_table` condense each lease, for the web UI and for the rows of `operations`.
`escalations` joins the leases of one `reset --escalate`. `causes` decides which events belong together.
"""
