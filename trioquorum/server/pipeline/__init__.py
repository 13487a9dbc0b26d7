"""The request pipeline: per-session ordering, the write path of each role, and replies to committed writes."""
