"""The differential test: random events in a real kernel's slots, first with Linux alone and then in mode protect.

`sequences` generates the events, `bed` runs them with the help of `in_guest`, `rule` says what counts as worse, and
`campaign` compares and shrinks. `make differ-guest` runs it.
"""
