"""`holdfast audit`: print the evaluator's findings for a live host, an lspci dump or a sysfs tree, and repair some."""
