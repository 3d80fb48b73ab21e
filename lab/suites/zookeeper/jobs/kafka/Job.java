import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Future;
import kafka.server.KafkaConfig;
import kafka.server.KafkaServer;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;
import org.apache.kafka.common.utils.Time;
import scala.Option;

/** Two Kafka brokers. Each topic has two partitions, which are replicated to both. */
final class Job extends Adapter {
    private static final Map<String, Object> CLIENT =
            Map.of("bootstrap.servers", "127.0.0.1:9091,127.0.0.1:9092");

    private final List<KafkaServer> brokers = new ArrayList<>();
    private Admin admin;
    private KafkaProducer<String, String> producer;

    public static void main(String[] arguments) throws Exception {
        new Job().serve();
    }

    @Override
    void start(String ensemble) {
        for (int id = 1; id <= 2; id++) {
            Map<String, String> settings = new HashMap<>();
            settings.put("zookeeper.connect", ensemble);
            settings.put("broker.id", "" + id);
            settings.put("listeners", "PLAINTEXT://127.0.0.1:909" + id);
            settings.put("log.dirs", "broker-" + id);
            settings.put("log.cleaner.enable", "false");
            // Otherwise a topic that the ensemble has lost would come back unnoticed.
            settings.put("auto.create.topics.enable", "false");
            KafkaConfig config = new KafkaConfig(settings);
            KafkaServer broker = new KafkaServer(config, Time.SYSTEM, Option.empty(), false);
            broker.startup();
            brokers.add(broker);
        }
        admin = Admin.create(CLIENT);
        producer = new KafkaProducer<>(CLIENT, new StringSerializer(), new StringSerializer());
    }

    @Override
    void create(String topic) throws Exception {
        admin.createTopics(List.of(new NewTopic(topic, 2, (short) 2))).all().get();
    }

    @Override
    void write(String topic, List<String> rows) throws Exception {
        List<Future<?>> acknowledgements = new ArrayList<>();
        for (String row : rows) {
            acknowledgements.add(producer.send(new ProducerRecord<>(topic, row, row)));
        }
        for (Future<?> acknowledgement : acknowledgements) {
            acknowledgement.get();
        }
    }

    @Override
    List<String> read(String topic) {
        var partitions = List.of(new TopicPartition(topic, 0), new TopicPartition(topic, 1));
        var text = new StringDeserializer();
        List<String> rows = new ArrayList<>();
        try (var consumer = new KafkaConsumer<>(CLIENT, text, text)) {
            consumer.assign(partitions);
            consumer.seekToBeginning(partitions);
            var ends = consumer.endOffsets(partitions);
            while (partitions.stream().anyMatch(p -> consumer.position(p) < ends.get(p))) {
                consumer.poll(Duration.ofMillis(100)).forEach(record -> rows.add(record.value()));
            }
        }
        return rows;
    }

    /** Stops the controller. Its successor reads all topics and their leaders from the ensemble. */
    @Override
    void failOver() {
        brokers.stream()
                .filter(broker -> broker.kafkaController().isActive())
                .findAny()
                .orElseThrow()
                .shutdown();
    }
}
