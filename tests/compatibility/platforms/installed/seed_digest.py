"""Prints the trace digest, step count and transaction count of one short simulated run, to compare platforms."""

from trioquorum.simulator.campaign import Choice
from trioquorum.simulator.simulation import simulate

report = simulate(Choice(safety_s=2.0).plan(3), hashed=True)
assert report.failure is None, report.failure
print(report.digest, report.steps, report.transactions)
