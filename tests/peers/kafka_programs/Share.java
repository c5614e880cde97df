// A share consumer of topic t in group g. It releases offset 1 once, rejects offset 2 and accepts
// the rest. It prints the offset and the delivery count of four deliveries.
//
// Usage: java Share.java ADDRESS
import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.AcknowledgeType;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.common.serialization.StringDeserializer;

public class Share {
    public static void main(String[] arguments) {
        Map<String, Object> settings = Map.of(
            "bootstrap.servers", arguments[0],
            "group.id", "g",
            "share.acknowledgement.mode", "explicit");
        var text = new StringDeserializer();
        try (var consumer = new KafkaShareConsumer<>(settings, text, text)) {
            consumer.subscribe(List.of("t"));
            for (int seen = 0; seen < 4; ) {
                for (var record : consumer.poll(Duration.ofMillis(200))) {
                    short count = record.deliveryCount().get();
                    System.out.println(record.offset() + ":" + count);
                    seen++;
                    if (record.offset() == 1 && count == 1) {
                        consumer.acknowledge(record, AcknowledgeType.RELEASE);
                    } else if (record.offset() == 2) {
                        consumer.acknowledge(record, AcknowledgeType.REJECT);
                    } else {
                        consumer.acknowledge(record, AcknowledgeType.ACCEPT);
                    }
                }
            }
        }
    }
}
