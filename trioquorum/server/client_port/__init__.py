"""The client ports: listeners, connections and four-letter words."""
