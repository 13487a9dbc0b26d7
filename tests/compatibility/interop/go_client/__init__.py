"""Programs that use the unmodified Go client, go-zookeeper/zk, in the version that ``go.sum`` pins."""
