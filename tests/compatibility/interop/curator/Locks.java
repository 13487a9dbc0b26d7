import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.leader.LeaderSelector;
import org.apache.curator.framework.recipes.leader.LeaderSelectorListenerAdapter;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.framework.recipes.locks.InterProcessReadWriteLock;
import org.apache.curator.framework.recipes.locks.InterProcessSemaphoreV2;
import org.apache.curator.framework.recipes.locks.Lease;
import org.apache.curator.retry.RetryOneTime;

/** Takes and releases a lock of Curator as the lines of standard input say: "acquire MS" and "release"; tells what came of it. */
public class Locks {
    interface Held {
        boolean acquire(long milliseconds) throws Exception;

        void release() throws Exception;
    }

    public static void main(String[] words) throws Exception {
        CuratorFramework client = CuratorFrameworkFactory.newClient(words[0], new RetryOneTime(1000));
        client.start();
        Held lock = make(client, words[1], words[2]);
        java.io.BufferedReader lines = new java.io.BufferedReader(new java.io.InputStreamReader(System.in));
        for (String line = lines.readLine(); line != null; line = lines.readLine()) {
            if (line.startsWith("acquire ")) {
                System.out.println(lock.acquire(Long.parseLong(line.substring(8))));
            } else {
                lock.release();
                System.out.println("released");
            }
        }
        client.close();
        System.exit(0);
    }

    static Held make(CuratorFramework client, String path, String kind) {
        switch (kind) {
            case "reader": return held(new InterProcessReadWriteLock(client, path).readLock());
            case "writer": return held(new InterProcessReadWriteLock(client, path).writeLock());
            case "lease": return new OneLease(new InterProcessSemaphoreV2(client, path, 1));
            case "leader": return new Leader(client, path);
            default: return held(new InterProcessMutex(client, path));
        }
    }

    static Held held(InterProcessMutex lock) {
        return new Held() {
            public boolean acquire(long milliseconds) throws Exception {
                return lock.acquire(milliseconds, TimeUnit.MILLISECONDS);
            }

            public void release() throws Exception {
                lock.release();
            }
        };
    }

    static class OneLease implements Held {
        final InterProcessSemaphoreV2 semaphore;
        Lease lease;

        OneLease(InterProcessSemaphoreV2 semaphore) {
            this.semaphore = semaphore;
        }

        public boolean acquire(long milliseconds) throws Exception {
            lease = semaphore.acquire(milliseconds, TimeUnit.MILLISECONDS);
            return lease != null;
        }

        public void release() {
            semaphore.returnLease(lease);
        }
    }

    /** Stands in an election from one acquire to the next release, or until it gives up. */
    static class Leader extends LeaderSelectorListenerAdapter implements Held {
        final CuratorFramework client;
        final String path;
        final Semaphore leads = new Semaphore(0);
        final Semaphore done = new Semaphore(0);
        LeaderSelector selector;

        Leader(CuratorFramework client, String path) {
            this.client = client;
            this.path = path;
        }

        public void takeLeadership(CuratorFramework client) throws Exception {
            leads.release();
            done.acquire();
        }

        public boolean acquire(long milliseconds) throws Exception {
            selector = new LeaderSelector(client, path, this);
            selector.start();
            boolean got = leads.tryAcquire(milliseconds, TimeUnit.MILLISECONDS);
            if (!got) {
                selector.close();
            }
            return got;
        }

        public void release() throws Exception {
            done.release();
            selector.close();
        }
    }
}
