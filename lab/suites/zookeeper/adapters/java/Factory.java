package external;

import java.io.IOException;
import java.net.InetSocketAddress;
import java.nio.file.Path;
import java.util.List;
import java.util.Map;
import org.apache.zookeeper.server.ServerCnxn;
import org.apache.zookeeper.server.ServerCnxnFactory;
import org.apache.zookeeper.server.ZooKeeperServer;

/**
 * Gives ZooKeeper's own tests an external server, if `zookeeper.serverCnxnFactory` names this
 * class. The server that a test makes in its own JVM only lends its settings, and gets no port.
 */
public class Factory extends ServerCnxnFactory {
    private InetSocketAddress address;
    private int maxConnections;
    private External server;

    public void configure(InetSocketAddress address, int max, int backlog, boolean secure) {
        this.address = address;
        maxConnections = max;
    }

    public void startup(ZooKeeperServer model, boolean start)
            throws IOException, InterruptedException {
        Path folder = model.getTxnLogFactory().getSnapDir().toPath().resolveSibling("external");
        server = new External(folder, Map.of(
                "dataDir", folder,
                "clientPort", address.getPort(),
                "tickTime", model.getTickTime(),
                "maxClientCnxns", maxConnections));
    }

    public void shutdown() {
        if (server != null) {
            server.stop();
        }
    }

    public int getLocalPort() { return address.getPort(); }
    public InetSocketAddress getLocalAddress() { return address; }
    public int getMaxClientCnxnsPerHost() { return maxConnections; }
    public int getSocketListenBacklog() { return -1; }
    public Iterable<ServerCnxn> getConnections() { return List.of(); }
    public Iterable<Map<String, Object>> getAllConnectionInfo(boolean brief) { return List.of(); }
    public void setMaxClientCnxnsPerHost(int max) {}
    public void reconfigure(InetSocketAddress address) {}
    public void closeAll(ServerCnxn.DisconnectReason reason) {}
    public void resetAllConnectionStats() {}
    public void start() {}
    public void join() {}
}
