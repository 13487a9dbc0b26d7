import java.util.Scanner;
import org.apache.zookeeper.CreateMode;
import org.apache.zookeeper.KeeperException;
import org.apache.zookeeper.ZooDefs.Ids;
import org.apache.zookeeper.ZooKeeper;

/**
 * Creates a sequential znode for each path on standard input, and prints its name, or an empty line after a connection
 * loss. Any other error, such as an expired session, ends the program. Arguments: connect string, session timeout in ms.
 */
public class Writer {
    public static void main(String[] arguments) {
        try (ZooKeeper client = new ZooKeeper(arguments[0], Integer.parseInt(arguments[1]), event -> {})) {
            Scanner input = new Scanner(System.in);
            while (input.hasNextLine()) {
                try {
                    String path = input.nextLine();
                    System.out.println(client.create(path, null, Ids.OPEN_ACL_UNSAFE, CreateMode.PERSISTENT_SEQUENTIAL));
                } catch (KeeperException.ConnectionLossException error) {
                    System.out.println();
                }
            }
        } catch (Exception error) {
            error.printStackTrace();
            System.exit(1);
        }
        System.exit(0);
    }
}
