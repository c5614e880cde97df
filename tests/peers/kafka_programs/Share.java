// A share consumer of topic t in group g. It releases offset 1 once, rejects offset 2 and accepts
// the rest. It keeps the second delivery of offset 1 for 6 s by renewing its lock. It prints the
// offset and the delivery count of four deliveries.
//
// Usage: java Share.java ADDRESS
import java.time.Duration;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.AcknowledgeType;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.common.serialization.StringDeserializer;

public class Share {
    public static void main(String[] arguments) throws InterruptedException {
        Map<String, Object> settings = Map.of(
            "bootstrap.servers", arguments[0],
            "group.id", "g",
            "share.acknowledgement.mode", "explicit",
            "share.acquire.mode", "record_limit");
        var text = new StringDeserializer();
        try (var consumer = new KafkaShareConsumer<>(settings, text, text)) {
            consumer.subscribe(List.of("t"));
            var seen = new HashSet<String>();
            int renewals = 0;
            boolean isLongJobDone = false;
            while (!isLongJobDone) {
                for (var record : consumer.poll(Duration.ofMillis(200))) {
                    short count = record.deliveryCount().get();
                    String delivery = record.offset() + ":" + count;
                    if (seen.add(delivery)) {  // poll returns a renewed record again
                        System.out.println(delivery);
                    }
                    if (count > 1 && renewals++ < 30) {
                        Thread.sleep(200);
                        consumer.acknowledge(record, AcknowledgeType.RENEW);
                    } else if (record.offset() == 1 && count == 1) {
                        consumer.acknowledge(record, AcknowledgeType.RELEASE);
                    } else if (record.offset() == 2) {
                        consumer.acknowledge(record, AcknowledgeType.REJECT);
                    } else {
                        consumer.acknowledge(record, AcknowledgeType.ACCEPT);
                        isLongJobDone |= count > 1;
                    }
                }
            }
        }
    }
}
