"""Features and faults of the server, each tested on an ensemble in memory and in virtual time."""
