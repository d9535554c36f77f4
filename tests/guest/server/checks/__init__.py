"""The sections of the comparison.

Each `check_*` function takes a test bed, measures with Linux alone and then in mode protect, and yields rows. It may be
called whether or not Holdfast runs. It raises AssertionError if the guest does not reach a state that it waits for;
the bed is then unusable.
"""
