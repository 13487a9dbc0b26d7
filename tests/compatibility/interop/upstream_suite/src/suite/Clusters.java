package suite;

import java.time.Duration;
import java.util.Comparator;
import java.util.stream.Collectors;
import org.apache.curator.test.InstanceSpec;
import org.apache.curator.test.TestingCluster;
import org.awaitility.Awaitility;

/** Establishes two conditions that Curator's reconfiguration tests assume, and otherwise meet only by winning a race. */
public final class Clusters {
    private Clusters() {}

    /** Waits until every member serves. A leader refuses to remove a member while another one is still starting. */
    public static void awaitServing(TestingCluster cluster) {
        for (InstanceSpec member : cluster.getInstances()) {
            Awaitility.await().atMost(Duration.ofMinutes(1))
                .until(() -> Server.ask(Server.loopback(member.getPort()), "srvr"), answer -> answer != null && answer.contains("Mode: "));
        }
    }

    /**
     * Returns the connect string in the order that Curator derives from the configuration, which is by peer address.
     * With another order, the tests mistake the client's first reading of the configuration for a reconfiguration.
     */
    public static String connectString(TestingCluster cluster) {
        return cluster.getInstances().stream()
            .sorted(Comparator.comparing(member -> member.getQuorumPort() + ":"))
            .map(InstanceSpec::getConnectString)
            .collect(Collectors.joining(","));
    }
}
