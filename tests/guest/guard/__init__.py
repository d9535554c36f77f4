"""Mode guard. These files share one guest and its services, and run in the order of their names."""
