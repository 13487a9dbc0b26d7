"""Rolling migration of a live ensemble from ZooKeeper to trioquorum, or back."""
