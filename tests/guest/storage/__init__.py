"""A guest that runs from its own drives, and the failures of those drives."""
