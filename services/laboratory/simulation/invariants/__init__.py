"""Checkers for the guarantees in docs/design/guarantees.md, independent of the code that must uphold them.

`history` and `completion` check the events of any run, including one with real processes. `registers` monitors each
config write in a simulation. `final_state` compares the end of a run with its start, and `protect` checks mode protect.
Each checker returns violations, and says for each whether it is harm.
"""
