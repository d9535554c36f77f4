"""The services. Each is a separate process, and they communicate only through NATS.

P1 to P10 in comments are the guarantees of docs/design/guarantees.md.
"""
