package suite;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.cache.CuratorCache;
import org.apache.curator.retry.RetryForever;
import org.apache.curator.test.InstanceSpec;
import org.apache.curator.test.TestingCluster;
import org.awaitility.Awaitility;
import org.junit.jupiter.api.Test;

/**
 * Reproduces the rare "Bad old value for change node" of Curator's TestCuratorCacheConsistency, with either server.
 *
 * <p>Persistent watches do not replay what happened while their client was disconnected, so CuratorCache reads the
 * znodes again. It compares only their versions, and so replaces a recreated znode without calling its listeners.
 */
public final class CacheAfterDisconnection {
    @Test
    public void recreatedZnodeIsReplacedSilently() throws Exception {
        try (TestingCluster cluster = new TestingCluster(3)) {
            cluster.start();
            List<InstanceSpec> servers = List.copyOf(cluster.getInstances());
            try (CuratorFramework reader = connect(servers.get(0));
                    CuratorFramework writer = connect(servers.get(1));
                    CuratorCache cache = CuratorCache.build(reader, "/a")) {
                BlockingQueue<String> events = new LinkedBlockingQueue<>();
                cache.listenable().addListener((type, old, now) -> events.add(
                    type + " " + (old == null ? "" : new String(old.getData())) + ">" + (now == null ? "" : new String(now.getData()))));
                writer.create().forPath("/a", "first".getBytes());
                cache.start();
                assertEquals("NODE_CREATED >first", events.poll(60, TimeUnit.SECONDS));

                cluster.killServer(servers.get(0));
                writer.delete().quietly().forPath("/a");
                writer.create().forPath("/a", "second".getBytes());
                cluster.restartServer(servers.get(0));
                Awaitility.await().atMost(60, TimeUnit.SECONDS)
                    .until(() -> cache.get("/a").map(it -> new String(it.getData())).orElse("").equals("second"));

                writer.setData().forPath("/a", "third".getBytes());
                assertEquals("NODE_CHANGED second>third", events.poll(60, TimeUnit.SECONDS));
            }
        }
    }

    private static CuratorFramework connect(InstanceSpec server) {
        CuratorFramework client = CuratorFrameworkFactory.builder()
            .connectString(server.getConnectString()).ensembleTracker(false).retryPolicy(new RetryForever(200)).build();
        client.start();
        return client;
    }
}
