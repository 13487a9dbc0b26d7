"""A shared poller for the high-traffic sockets: clients, peer links and the log writer."""
