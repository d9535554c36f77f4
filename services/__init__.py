"""The programs of Holdfast: its services, its commands and the simulator. README.md in this directory is the index.

P1 to P11 in comments are the guarantees of docs/design/guarantees.md.
"""
