"""Holds of cards that have their own switch or two links, and holds at awkward moments."""
