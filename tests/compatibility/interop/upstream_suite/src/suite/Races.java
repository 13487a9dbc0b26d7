package suite;

import java.time.Duration;
import java.util.Comparator;
import java.util.List;
import java.util.concurrent.CountDownLatch;
import java.util.stream.Collectors;
import javassist.CannotCompileException;
import javassist.ClassPool;
import javassist.CtClass;
import javassist.CtMethod;
import javassist.expr.ExprEditor;
import javassist.expr.MethodCall;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.test.InstanceSpec;
import org.apache.curator.test.TestingCluster;
import org.awaitility.Awaitility;

/** Establishes conditions that upstream tests assume, and otherwise meet only by winning a race. No assertion changes. */
public final class Races {
    private static final String CURATOR = "org.apache.curator.framework.";

    private Races() {}

    /** Writes the patched test classes to the folder {@code out}. */
    static void remove(ClassPool pool, String out) throws Exception {
        CtClass reconfiguration = pool.get(CURATOR + "imps.TestReconfiguration");
        reconfiguration.getDeclaredMethod("setup").insertAfter("suite.Races.awaitServing(cluster);");
        for (CtMethod method : reconfiguration.getDeclaredMethods()) {
            replaceCalls(method, "TestingCluster.getConnectString", "$_ = suite.Races.connectString($0);");
        }
        reconfiguration.writeFile(out);

        // The test counts the listener's calls while the last one is still queued in its executor.
        CtClass latch = pool.get(CURATOR + "recipes.leader.TestLeaderLatch");
        String drain = "exec.shutdown(); exec.awaitTermination(1L, java.util.concurrent.TimeUnit.MINUTES);";
        replaceCalls(latch.getDeclaredMethod("testCallbackNotifyLeader"), "CountDownLatch.await", "{ $proceed(); " + drain + " }");
        latch.writeFile(out);

        // The listener of testNoServerAtStart wakes the test before it counts the election.
        CtClass listener = pool.get(CURATOR + "recipes.leader.TestLeaderLatch$15");
        CtMethod elected = listener.getDeclaredMethod("isLeader");
        replaceCalls(elected, "CountDownLatch.countDown", "{}");
        elected.insertAfter("val$leaderCounter.countDown();");
        listener.writeFile(out);

        CtClass reader = pool.get(CURATOR + "recipes.shared.TestSharedCount$1");
        for (CtMethod method : reader.getDeclaredMethods()) {
            replaceCalls(method, "CuratorFramework.start", "suite.Races.startAndAwaitConnected($0);");
        }
        reader.writeFile(out);

        // The client has one second to connect, in which a new JVM must also load Netty. Any server can miss that.
        CtClass names = pool.get("org.apache.zookeeper.server.SSLHostnameVerificationTest");
        names.defrost();
        replaceCalls(names.getDeclaredMethod("checkConnectState"), "Duration.ofSeconds", "$_ = $proceed(5L);");
        names.writeFile(out);

        // The watcher wakes the test before it records the last state.
        CtClass session = pool.get("org.apache.zookeeper.test.SessionTest");
        session.defrost();
        String compare = "{ suite.Races.awaitSize((java.util.List) $2, ((java.util.List) $1).size()); $proceed($$); }";
        replaceCalls(session.getDeclaredMethod("testSessionStateNoDupStateReporting"), "Assertions.assertEquals", compare);
        session.writeFile(out);

        // Each server's thread must read the property with its admin port before the next server's port replaces it.
        CtClass ensemble = pool.get("org.apache.zookeeper.server.quorum.QuorumPeerTestBase");
        ensemble.defrost();
        String launch = "{ int before = suite.Races.countServers(); $proceed(); suite.Races.awaitMoreServers(before); }";
        for (CtMethod method : ensemble.getDeclaredMethods("LaunchServers")) {
            replaceCalls(method, "QuorumPeerTestBase$MainThread.start", launch);
        }
        ensemble.writeFile(out);
    }

    private static void replaceCalls(CtMethod caller, String callee, String code) throws CannotCompileException {
        caller.instrument(new ExprEditor() {
            @Override
            public void edit(MethodCall call) throws CannotCompileException {
                if ((call.getClassName() + "." + call.getMethodName()).endsWith("." + callee)) {
                    call.replace(code);
                }
            }
        });
    }

    public static int countServers() {
        return Server.STARTED.size();
    }

    public static void awaitMoreServers(int count) {
        Awaitility.await().atMost(Duration.ofMinutes(1)).until(() -> countServers() > count);
    }

    public static void awaitSize(List<?> list, int size) {
        Awaitility.await().atMost(Duration.ofMinutes(1)).until(() -> list.size() >= size);
    }

    /** Waits until every member serves. A leader refuses to remove a member while another one is still starting. */
    public static void awaitServing(TestingCluster cluster) {
        for (InstanceSpec member : cluster.getInstances()) {
            Awaitility.await().atMost(Duration.ofMinutes(1))
                .until(() -> Server.ask(Server.loopback(member.getPort()), "srvr"), answer -> answer != null && answer.contains("Mode: "));
        }
    }

    /** Waits until the client has told its listeners that it is connected. A SharedCount reports that as a change. */
    public static void startAndAwaitConnected(CuratorFramework client) throws InterruptedException {
        CountDownLatch told = new CountDownLatch(1);
        client.getConnectionStateListenable().addListener((source, state) -> told.countDown());
        client.start();
        told.await();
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
