"""`holdfast hub` and `holdfast join`. `holdfast.shared.keys.hub` has the design."""
