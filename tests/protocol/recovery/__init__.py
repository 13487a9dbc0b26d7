"""Lost files, restores and imports, in every combination (quorum-protocol §21)."""
