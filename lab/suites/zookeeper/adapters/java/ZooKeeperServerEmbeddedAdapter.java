package org.apache.curator.test;

import external.External;
import java.net.ServerSocket;
import java.nio.file.Path;
import java.util.Properties;
import org.apache.zookeeper.server.quorum.QuorumPeerConfig;

/**
 * Hides the class of this name in curator-test, so that `TestingServer` and `TestingCluster` start
 * external servers.
 */
public class ZooKeeperServerEmbeddedAdapter implements ZooKeeperMainFace {
    private volatile External server;
    private int port;

    public void start(QuorumPeerConfigBuilder builder) {
        try {
            Properties settings = builder.buildProperties();
            port = Integer.parseInt(settings.getProperty("clientPort"));
            if (port == 0) {
                try (ServerSocket free = new ServerSocket(0)) {
                    port = free.getLocalPort();
                }
                settings.setProperty("clientPort", Integer.toString(port));
            }
            // The tests set this in a static field, which an external server cannot see.
            if (QuorumPeerConfig.isReconfigEnabled()) {
                settings.putIfAbsent("reconfigEnabled", "true");
            }
            server = new External(Path.of(settings.getProperty("dataDir")), settings);
        } catch (Exception e) {
            throw new FailedServerStartException(e);
        }
    }

    public int getClientPort() {
        return port;
    }

    public void kill() {
        close();
    }

    public void close() {
        if (server != null) {
            server.stop();
        }
    }
}
