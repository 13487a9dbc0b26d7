"""Clients for the four-letter words and admin ports of running peers, used by the command line."""
