package suite;

import java.io.IOException;
import java.net.InetSocketAddress;
import java.util.Map;
import java.util.Properties;
import java.util.concurrent.ConcurrentHashMap;

/** Lets a ZooKeeperServerEmbedded of a test stand for a standalone server process. */
public final class Embedded {
    private static final Map<Object, Properties> SETTINGS = new ConcurrentHashMap<>();
    private static final Map<Object, Server> RUNNING = new ConcurrentHashMap<>();

    private Embedded() {}

    public static void configure(Object embedded, Properties settings) {
        SETTINGS.put(embedded, (Properties) settings.clone());
    }

    /** Starts the server, and returns its plaintext and its TLS port. */
    public static int[] start(Object embedded) throws IOException, InterruptedException {
        Properties settings = SETTINGS.get(embedded);
        int[] ports = {port(settings, "clientPort"), port(settings, "secureClientPort")};
        Server server = Server.start(settings);
        RUNNING.put(embedded, server);
        server.await(new InetSocketAddress(settings.getProperty("clientPortAddress", "127.0.0.1"), ports[0]), true);
        return ports;
    }

    public static void close(Object embedded) {
        Server server = RUNNING.remove(embedded);
        if (server != null) {
            server.stop();
        }
    }

    private static int port(Properties settings, String key) {
        if ("0".equals(settings.getProperty(key))) {
            settings.setProperty(key, Integer.toString(Server.freePort()));
        }
        return Integer.parseInt(settings.getProperty(key, "0"));
    }
}
