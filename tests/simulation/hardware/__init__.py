"""Cards and ports that behave as the specification allows (contributing/hardware-rules.md)."""
