"""The client-facing server: listening ports, connections and four-letter words."""
