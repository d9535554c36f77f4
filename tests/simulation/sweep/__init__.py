"""Put each disturbance at each step of each operation, where the seeded runs only sample."""
