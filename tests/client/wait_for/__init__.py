"""Tests of lost locks around libraries that send each call through ``asyncio.wait_for``."""
