"""Libraries that the services and clients share. Nothing here imports from services/.

P1 to P10 in comments are the guarantees of docs/design/guarantees.md.
"""
