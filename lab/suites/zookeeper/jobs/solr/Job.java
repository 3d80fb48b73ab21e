import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.Properties;
import org.apache.solr.client.solrj.SolrClient;
import org.apache.solr.client.solrj.SolrQuery;
import org.apache.solr.client.solrj.impl.CloudHttp2SolrClient;
import org.apache.solr.client.solrj.request.CollectionAdminRequest;
import org.apache.solr.client.solrj.request.UpdateRequest;
import org.apache.solr.embedded.JettyConfig;
import org.apache.solr.embedded.JettySolrRunner;

/** Two SolrCloud nodes. Each collection has two shards, which are replicated to both. */
final class Job extends Adapter {
    private static final Path SOURCES = Path.of(System.getProperty("job.sources"));

    private final List<JettySolrRunner> nodes = new ArrayList<>();
    private SolrClient client;

    public static void main(String[] arguments) throws Exception {
        System.setProperty("log4j2.configurationFile", SOURCES.resolve("log4j2.xml").toString());
        System.setProperty("solr.log.dir", ".");
        new Job().serve();
    }

    @Override
    void start(String ensemble) throws Exception {
        System.setProperty("zkHost", ensemble);
        System.setProperty("solr.install.dir", Path.of("").toAbsolutePath().toString());
        for (int port = 8981; port <= 8982; port++) {
            Path home = Files.createDirectory(Path.of("node-" + port).toAbsolutePath());
            Files.copy(SOURCES.resolve("solr.xml"), home.resolve("solr.xml"));
            Properties properties = new Properties();
            properties.setProperty("hostPort", "" + port);
            JettyConfig jetty = JettyConfig.builder().setPort(port).build();
            JettySolrRunner node = new JettySolrRunner(home.toString(), properties, jetty);
            node.start();
            nodes.add(node);
        }
        var zooKeeper = nodes.get(0).getCoreContainer().getZkController().getZkClient();
        zooKeeper.upConfig(SOURCES.resolve("configset"), "rows");
        // This client follows the state of the cluster with a session and watches of its own.
        var members = List.of(ensemble.split(","));
        client = new CloudHttp2SolrClient.Builder(members, Optional.empty()).build();
    }

    @Override
    void create(String collection) throws Exception {
        var request = CollectionAdminRequest.createCollection(collection, "rows", 2, 2);
        request.setWaitForFinalState(true);
        var response = request.process(client);
        if (!response.isSuccess()) {
            throw new IllegalStateException(response.toString());
        }
    }

    @Override
    void write(String collection, List<String> rows) throws Exception {
        UpdateRequest request = new UpdateRequest();
        rows.forEach(row -> request.add("id", row));
        request.commit(client, collection);
    }

    @Override
    List<String> read(String collection) throws Exception {
        var documents = client.query(collection, new SolrQuery("*:*").setRows(10_000)).getResults();
        return documents.stream().map(document -> (String) document.get("id")).toList();
    }

    /** Stops the first node, which is the overseer. The other must win all its elections. */
    @Override
    void failOver() throws Exception {
        nodes.get(0).stop();
    }
}
