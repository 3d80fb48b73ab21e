import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.hbase.HBaseConfiguration;
import org.apache.hadoop.hbase.LocalHBaseCluster;
import org.apache.hadoop.hbase.TableName;
import org.apache.hadoop.hbase.client.Admin;
import org.apache.hadoop.hbase.client.ColumnFamilyDescriptorBuilder;
import org.apache.hadoop.hbase.client.Connection;
import org.apache.hadoop.hbase.client.ConnectionFactory;
import org.apache.hadoop.hbase.client.Get;
import org.apache.hadoop.hbase.client.Put;
import org.apache.hadoop.hbase.client.Result;
import org.apache.hadoop.hbase.client.ResultScanner;
import org.apache.hadoop.hbase.client.Table;
import org.apache.hadoop.hbase.client.TableDescriptorBuilder;
import org.apache.hadoop.hbase.util.Bytes;
import org.apache.hadoop.metrics2.lib.DefaultMetricsSystem;

/** An HBase master and two region servers, on the local file system. */
final class Job extends Adapter {
    private static final byte[] COLUMN = Bytes.toBytes("c");

    private LocalHBaseCluster cluster;
    private Connection connection;

    public static void main(String[] arguments) throws Exception {
        new Job().serve();
    }

    @Override
    void start(String ensemble) throws Exception {
        Configuration settings = HBaseConfiguration.create();
        settings.set("hbase.zookeeper.quorum", ensemble);
        settings.set("hbase.rootdir", Path.of("root").toUri().toString());
        settings.set("hbase.master.info.port", "-1");
        settings.set("hbase.regionserver.info.port", "-1");
        settings.set("hbase.master.wait.on.regionservers.mintostart", "2");
        settings.set("hbase.localcluster.assign.random.ports", "true");
        // The default write-ahead log needs HDFS.
        settings.set("hbase.wal.provider", "filesystem");
        settings.set("hbase.unsafe.stream.capability.enforce", "false");
        // Otherwise the second region server in a JVM aborts, because its metrics exist already.
        DefaultMetricsSystem.setMiniClusterMode(true);
        cluster = new LocalHBaseCluster(settings, 1, 2);
        cluster.startup();
        connection = ConnectionFactory.createConnection(settings);
    }

    @Override
    void create(String name) throws Exception {
        var table = TableDescriptorBuilder.newBuilder(TableName.valueOf(name));
        table.setColumnFamily(ColumnFamilyDescriptorBuilder.of(COLUMN));
        try (Admin admin = connection.getAdmin()) {
            admin.createTable(table.build());
        }
    }

    @Override
    void write(String name, List<String> rows) throws Exception {
        try (Table table = connection.getTable(TableName.valueOf(name))) {
            for (String row : rows) {
                byte[] bytes = Bytes.toBytes(row);
                table.put(new Put(bytes).addColumn(COLUMN, COLUMN, bytes));
            }
        }
    }

    /** Uses a new connection, which has to ask the ensemble where {@code hbase:meta} is. */
    @Override
    List<String> read(String name) throws Exception {
        List<String> rows = new ArrayList<>();
        try (Connection fresh = ConnectionFactory.createConnection(cluster.getConfiguration());
                Table table = fresh.getTable(TableName.valueOf(name));
                ResultScanner scanner = table.getScanner(COLUMN)) {
            for (Result found : scanner) {
                rows.add(Bytes.toString(table.get(new Get(found.getRow())).value()));
            }
        }
        return rows;
    }

    /**
     * Stops the region server that has {@code hbase:meta}. The master assigns its regions to the
     * other one when a watch reports that the server's ephemeral node is gone.
     */
    @Override
    void failOver() throws Exception {
        var holder = cluster.getRegionServers().stream()
                .filter(t -> !t.getRegionServer().getRegions(TableName.META_TABLE_NAME).isEmpty())
                .findAny()
                .orElseThrow();
        holder.getRegionServer().stop("the job fails over");
        holder.join();
    }
}
