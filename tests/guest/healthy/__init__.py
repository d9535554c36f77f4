"""Random sequences on a real kernel in which no card is pulled and none dies, so no mounted drive may be lost."""
