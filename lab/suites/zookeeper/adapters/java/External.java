package external;

import java.io.IOException;
import java.net.Socket;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.time.Instant;
import java.util.Map;
import java.util.Set;
import java.util.StringJoiner;
import java.util.TreeMap;
import java.util.concurrent.atomic.AtomicInteger;

/** A server in another process: `$ZK_SERVER start-foreground zoo.cfg`. */
public final class External {
    /** Counts the servers started, so that the log shows which tests had none. */
    static final AtomicInteger STARTS = new AtomicInteger();

    /** The tests set these properties to classes of their own, which no other process can load. */
    private static final Set<String> PLUGINS =
            Set.of("zookeeper.serverCnxnFactory", "zookeeper.authProvider.1");

    private static final Duration START_LIMIT = Duration.ofSeconds(60);

    private final Process process;

    /**
     * Writes the settings to `folder/zoo.cfg` and starts the server. Waits until a standalone
     * server serves, but only until a member of an ensemble listens, because the test starts the
     * other members afterwards.
     */
    public External(Path folder, Map<?, ?> settings) throws IOException, InterruptedException {
        Map<String, String> all = new TreeMap<>();
        settings.forEach((name, value) -> all.put(name.toString(), value.toString()));
        all.put("admin.enableServer", "false");
        all.put("4lw.commands.whitelist", "*");
        Path file = Files.createDirectories(folder).resolve("zoo.cfg");
        Files.write(file, all.entrySet().stream().map(Object::toString).toList());

        String flags = flags();
        System.err.println("== starting a server: " + all + " " + flags);
        ProcessBuilder builder =
                new ProcessBuilder(System.getenv("ZK_SERVER"), "start-foreground", file.toString());
        builder.environment().put("SERVER_JVMFLAGS", flags);
        process = builder.inheritIO().start();
        STARTS.incrementAndGet();

        int port = Integer.parseInt(all.get("clientPort"));
        boolean standalone = all.keySet().stream().noneMatch(name -> name.startsWith("server."));
        Instant deadline = Instant.now().plus(START_LIMIT);
        while (!isReady(port, standalone)) {
            if (!process.isAlive() || Instant.now().isAfter(deadline)) {
                stop();
                throw new IOException("the server did not start: status " + process.exitValue());
            }
            Thread.sleep(25);
        }
    }

    /** Kills the server with SIGKILL, and waits for its end. */
    public void stop() {
        process.destroyForcibly().onExit().join();
    }

    /** The properties that a server in this JVM would have seen. */
    private static String flags() {
        StringJoiner flags = new StringJoiner(" ");
        for (String name : System.getProperties().stringPropertyNames()) {
            String flag = "-D" + name + "=" + System.getProperty(name);
            if (flag.matches("-D(zookeeper|znode|jute|readonlymode)\\.\\S*")
                    && !PLUGINS.contains(name)) {
                flags.add(flag);
            }
        }
        return flags.toString();
    }

    private static boolean isReady(int port, boolean mustServe) {
        try (Socket socket = new Socket("127.0.0.1", port)) {
            if (!mustServe) {
                return true;
            }
            socket.setSoTimeout(3000);
            socket.getOutputStream().write("srvr".getBytes());
            return new String(socket.getInputStream().readAllBytes()).contains("Mode:");
        } catch (IOException notYet) {
            return false;
        }
    }
}
