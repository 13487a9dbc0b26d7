"""The admin port (ZooKeeper's AdminServer): web page, event feed, WebSocket client sessions, metrics and commands."""
