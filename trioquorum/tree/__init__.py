"""The replicated state: znodes, ACLs, watches, sessions, and preparing and applying writes. No I/O, no clock."""
