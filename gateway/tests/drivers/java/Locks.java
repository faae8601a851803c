// Runs test clients that use Curator's mutex. Reads one command per line, and answers each with one
// line.

import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Scanner;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.api.ACLProvider;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.retry.RetryOneTime;
import org.apache.zookeeper.ZooDefs;
import org.apache.zookeeper.data.ACL;
import org.apache.zookeeper.data.Id;
import org.apache.zookeeper.data.Stat;
import org.apache.zookeeper.server.auth.DigestAuthenticationProvider;

public class Locks {
    static final int SESSION_MS = 60_000;
    static final int CONNECTION_MS = 15_000;

    static final String SERVER = System.getenv("ZOOKEEPER");
    /** A user that may only read what the clients make; without one everybody may do everything. */
    static final String READER = System.getenv("READER");

    public static void main(String[] arguments) throws Exception {
        Map<String, CuratorFramework> clients = new HashMap<>();
        Scanner lines = new Scanner(System.in);
        while (lines.hasNextLine()) {
            String[] words = lines.nextLine().split(" ");
            String name = words[1];
            switch (words[0]) {
                case "want" -> {
                    CuratorFramework client = connect();
                    clients.put(name, client);
                    want(client, name, words[2]);
                }
                case "end" -> clients.remove(name).close();
                case "delete" -> delete(name);
                case "queue" -> answer(String.join(" ", queue(name)));
                default -> throw new IllegalArgumentException(words[0]);
            }
        }
        System.exit(0);
    }

    /** Answers when the lock is granted. */
    static void want(CuratorFramework client, String name, String path) {
        Thread thread = new Thread(() -> {
            try {
                TicketMutex mutex = new TicketMutex(client, path);
                mutex.acquire();
                answer(name + " " + mutex.ticket());
            } catch (Exception error) {
                answer(name + " failed: " + error);
            }
        });
        thread.setDaemon(true);
        thread.start();
    }

    /** What each client that waits for a lock would show, the holder's first. */
    static List<String> queue(String path) throws Exception {
        List<String> tickets = new ArrayList<>();
        try (CuratorFramework client = connect()) {
            if (client.checkExists().forPath(path) != null) {
                for (String node : new InterProcessMutex(client, path).getParticipantNodes()) {
                    Stat stat = client.checkExists().forPath(node);
                    tickets.add("zookeeper:" + node + ":" + stat.getCzxid());
                }
            }
        }
        return tickets;
    }

    /** Deletes a lock's own node, as the server does some time after its last child has gone. */
    static void delete(String path) throws Exception {
        try (CuratorFramework client = connect()) {
            client.delete().forPath(path);
            answer("deleted");
        }
    }

    static CuratorFramework connect() throws Exception {
        CuratorFrameworkFactory.Builder builder = CuratorFrameworkFactory.builder()
            .connectString(SERVER)
            .sessionTimeoutMs(SESSION_MS)
            .connectionTimeoutMs(CONNECTION_MS)
            .retryPolicy(new RetryOneTime(100));
        if (READER != null) {
            builder.authorization("digest", "app:pw".getBytes()).aclProvider(readable());
        }
        CuratorFramework client = builder.build();
        client.start();
        client.blockUntilConnected();
        return client;
    }

    static ACLProvider readable() throws Exception {
        String reader = DigestAuthenticationProvider.generateDigest(READER);
        List<ACL> acls = new ArrayList<>(ZooDefs.Ids.CREATOR_ALL_ACL);
        acls.add(new ACL(ZooDefs.Perms.READ, new Id("digest", reader)));
        return new ACLProvider() {
            @Override
            public List<ACL> getDefaultAcl() {
                return acls;
            }

            @Override
            public List<ACL> getAclForPath(String path) {
                return acls;
            }
        };
    }

    static synchronized void answer(String line) {
        System.out.println(line);
    }
}

/** A mutex whose holder can present a ticket to the gateway. */
class TicketMutex extends InterProcessMutex {
    private final CuratorFramework client;

    TicketMutex(CuratorFramework client, String path) {
        super(client, path);
        this.client = client;
    }

    /** Call this in the thread that has acquired the mutex. */
    String ticket() throws Exception {
        Stat stat = new Stat();
        client.getData().storingStatIn(stat).forPath(getLockPath());
        return "zookeeper:" + getLockPath() + ":" + stat.getCzxid();
    }
}
