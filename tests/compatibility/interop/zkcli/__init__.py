"""Scripted sessions of the unmodified zkCli, with transcripts recorded from Apache ZooKeeper.

See ``python -m tests.compatibility.interop.zkcli --help`` for how to record them again.
"""
