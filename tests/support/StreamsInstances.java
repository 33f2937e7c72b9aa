// Instances of a Kafka Streams application that counts words. It reads commands as line_process.py sends them:
//   start NAME PROPERTIES-FILE    stop NAME    state NAME    tasks NAME    hosts NAME WORD    count NAME WORD
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import java.util.concurrent.ConcurrentHashMap;
import java.util.stream.Collectors;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.common.utils.Utils;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StoreQueryParameters;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.errors.StreamsUncaughtExceptionHandler.StreamThreadExceptionResponse;
import org.apache.kafka.streams.kstream.Materialized;
import org.apache.kafka.streams.state.QueryableStoreTypes;

class StreamsInstances {
    static final Map<String, KafkaStreams> instances = new ConcurrentHashMap<>();
    static final Map<String, String> failures = new ConcurrentHashMap<>();

    public static void main(String[] arguments) throws Exception {
        var input = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = input.readLine()) != null; ) {
            try {
                System.out.println("ok " + answer(line.split(" ")));
            } catch (RuntimeException error) {
                String text = String.valueOf(error.getMessage()).replace('\n', ' ');
                System.out.println("error " + error.getClass().getSimpleName() + " " + text);
            }
        }
        Runtime.getRuntime().halt(0);
    }

    static Object answer(String[] words) throws Exception {
        KafkaStreams streams = instances.get(words[1]);
        return switch (words[0]) {
            case "start" -> start(words[1], Utils.loadProps(words[2]));
            case "stop" -> {
                instances.remove(words[1]).close();
                yield "";
            }
            case "state" -> failures.getOrDefault(words[1], streams.state().name());
            case "tasks" -> streams.metadataForLocalThreads().stream()
                .flatMap(thread -> thread.activeTasks().stream())
                .map(task -> task.taskId().toString()).sorted().collect(Collectors.joining(" "));
            case "hosts" -> {
                var found = streams.queryMetadataForKey("counts", words[2], Serdes.String().serializer());
                var standby = found.standbyHosts().stream().map(each -> " " + each.host());
                yield found.activeHost().host() + standby.collect(Collectors.joining());
            }
            case "count" -> {
                var store = StoreQueryParameters.fromNameAndType("counts", QueryableStoreTypes.keyValueStore());
                yield streams.store(store.enableStaleStores()).get(words[2]);
            }
            default -> throw new IllegalArgumentException(words[0]);
        };
    }

    static String start(String name, Properties properties) {
        String id = properties.getProperty("application.id");
        properties.put("default.key.serde", Serdes.StringSerde.class);
        properties.put("default.value.serde", Serdes.StringSerde.class);
        var builder = new StreamsBuilder();
        builder.<String, String>stream(id + "-lines")
            .flatMapValues(line -> List.of(line.split(" ")))
            .groupBy((key, word) -> word)
            .count(Materialized.as("counts"))
            .toStream()
            .mapValues(String::valueOf)
            .to(id + "-counts");
        if (properties.containsKey("reads.its.results")) builder.stream(id + "-counts").foreach((word, count) -> {});
        var streams = new KafkaStreams(builder.build(), properties);
        failures.remove(name);
        streams.setUncaughtExceptionHandler(error -> {
            while (error.getCause() != null) error = error.getCause();
            failures.put(name, error.getClass().getSimpleName());
            return StreamThreadExceptionResponse.SHUTDOWN_CLIENT;
        });
        instances.put(name, streams);
        streams.start();
        return "";
    }
}
