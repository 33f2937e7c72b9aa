import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ObjectNode;
import com.google.protobuf.DescriptorProtos.FileDescriptorProto;
import com.google.protobuf.Descriptors.Descriptor;
import com.google.protobuf.Descriptors.FileDescriptor;
import com.google.protobuf.Duration;
import com.google.protobuf.DynamicMessage;
import com.google.protobuf.Struct;
import com.google.protobuf.Timestamp;
import com.google.protobuf.util.JsonFormat;
import java.io.BufferedReader;
import java.io.ByteArrayOutputStream;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.Arrays;
import java.util.Base64;
import java.util.HexFormat;
import org.apache.avro.Schema;
import org.apache.avro.generic.GenericDatumReader;
import org.apache.avro.generic.GenericDatumWriter;
import org.apache.avro.io.DecoderFactory;
import org.apache.avro.io.Encoder;
import org.apache.avro.io.EncoderFactory;

/**
 * Answers each line of JSON with one line. It gets a schema, a later version, a value, and RedBroker's bytes for it.
 * It returns its own bytes, whether RedBroker's have an equal value, and what the later version reads.
 */
public class Referee {
    static final ObjectMapper JSON = new ObjectMapper();
    static final HexFormat HEX = HexFormat.of();

    public static void main(String[] words) throws Exception {
        var lines = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line; (line = lines.readLine()) != null; ) {
            JsonNode asked = JSON.readTree(line);
            byte[] ours = HEX.parseHex(asked.get("ours").asText());
            ObjectNode answer = asked.get("format").asText().equals("AVRO") ? avro(asked, ours) : protobuf(asked, ours);
            System.out.write(JSON.writeValueAsBytes(answer));
            System.out.println();
        }
    }

    static ObjectNode avro(JsonNode asked, byte[] ours) throws Exception {
        Schema schema = new Schema.Parser().parse(asked.get("schema").toString());
        Schema later = new Schema.Parser().parse(asked.get("later").toString());
        var decoders = DecoderFactory.get();
        var reader = new GenericDatumReader<Object>(schema);
        Object value = reader.read(null, decoders.jsonDecoder(schema, asked.get("value").toString()));
        var theirs = new ByteArrayOutputStream();
        write(schema, value, EncoderFactory.get().binaryEncoder(theirs, null));
        // Avro 1.12.2 wants eight bytes for each float of an array that it reads as doubles.
        byte[] padded = Arrays.copyOf(ours, ours.length + 64);
        Object read = new GenericDatumReader<>(schema, later).read(null, decoders.binaryDecoder(padded, null));
        Object same = reader.read(null, decoders.binaryDecoder(ours, null));
        return answer(theirs.toByteArray(), json(schema, value).equals(json(schema, same)), json(later, read));
    }

    static JsonNode json(Schema schema, Object value) throws Exception {
        var text = new ByteArrayOutputStream();
        write(schema, value, EncoderFactory.get().jsonEncoder(schema, text));
        return JSON.readTree(text.toByteArray());
    }

    static void write(Schema schema, Object value, Encoder encoder) throws Exception {
        new GenericDatumWriter<Object>(schema).write(value, encoder);
        encoder.flush();
    }

    static ObjectNode protobuf(JsonNode asked, byte[] ours) throws Exception {
        Descriptor schema = message(asked.get("schema"));
        var value = DynamicMessage.newBuilder(schema);
        JsonFormat.parser().merge(asked.get("value").toString(), value);
        var printer = JsonFormat.printer();
        JsonNode same = JSON.readTree(printer.print(DynamicMessage.parseFrom(schema, ours)));
        JsonNode read = JSON.readTree(printer.print(DynamicMessage.parseFrom(message(asked.get("later")), ours)));
        return answer(value.build().toByteArray(), JSON.readTree(printer.print(value)).equals(same), read);
    }

    static Descriptor message(JsonNode text) throws Exception {
        FileDescriptor[] imports = {
            Timestamp.getDescriptor().getFile(), Duration.getDescriptor().getFile(), Struct.getDescriptor().getFile()
        };
        var file = FileDescriptorProto.parseFrom(Base64.getDecoder().decode(text.asText()));
        return FileDescriptor.buildFrom(file, imports).getMessageTypes().get(0);
    }

    static ObjectNode answer(byte[] theirs, boolean isEqual, JsonNode read) {
        return JSON.createObjectNode().put("theirs", HEX.formatHex(theirs)).put("is_equal", isEqual).set("read", read);
    }
}
