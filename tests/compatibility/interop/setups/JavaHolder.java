import java.util.Scanner;
import java.util.concurrent.Callable;
import org.apache.zookeeper.CreateMode;
import org.apache.zookeeper.KeeperException;
import org.apache.zookeeper.WatchedEvent;
import org.apache.zookeeper.Watcher;
import org.apache.zookeeper.ZooDefs.Ids;
import org.apache.zookeeper.ZooKeeper;

/** The holder for ZooKeeper's Java client, which has no recipes; holders.py describes its input and output. */
public class JavaHolder {
    public static void main(String[] arguments) {
        try {
            hold(System.getenv("ZNODE"));
        } catch (Exception error) {
            error.printStackTrace();
            System.out.println(error);
        }
        System.exit(0);
    }

    static void hold(String znode) throws Exception {
        int timeoutMs = Integer.parseInt(System.getenv("TIMEOUT_MS"));
        ZooKeeper client = new ZooKeeper(System.getenv("HOSTS"), timeoutMs, JavaHolder::report);
        retry(() -> client.create(znode, null, Ids.OPEN_ACL_UNSAFE, CreateMode.PERSISTENT));
        String lock = client.create(znode + "/lock-", null, Ids.OPEN_ACL_UNSAFE, CreateMode.EPHEMERAL_SEQUENTIAL);
        client.getData(znode, true, null);
        for (Scanner input = new Scanner(System.in); input.hasNextLine(); ) {
            if (input.nextLine().equals("write")) {
                retry(() -> client.setData(znode, new byte[1], -1));
            } else {
                long owner = retry(() -> client.exists(lock, false)).getEphemeralOwner();
                System.out.println(owner + " " + client.getSessionId());
            }
        }
    }

    static void report(WatchedEvent event) {
        if (event.getType() == Watcher.Event.EventType.NodeDataChanged) {
            System.out.println("changed");
        }
    }

    /** Repeats a call while its connection is lost. */
    static <T> T retry(Callable<T> call) throws Exception {
        while (true) {
            try {
                return call.call();
            } catch (KeeperException.ConnectionLossException error) {
                Thread.sleep(200);
            }
        }
    }
}
