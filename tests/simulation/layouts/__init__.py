"""Cards whose layout changes under a hold or a reset, compared with a fresh enumeration."""
