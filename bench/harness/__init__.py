"""Code that the scenarios share: rounds, load generators, results and their publication."""
