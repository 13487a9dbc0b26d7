"""Helpers that several test directories share. ``launcher`` runs server processes, also for the benchmark."""
