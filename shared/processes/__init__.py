"""Child processes: start them, read their output, and stop them however the parent exits."""
