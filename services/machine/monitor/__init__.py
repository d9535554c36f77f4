"""Check Holdfast's config accesses against the rules of real hardware (contributing/hardware-rules.md).

The simulator completes any request at once, so without this check a forbidden access would have no effect.
"""
