import com.google.protobuf.ByteString;
import com.google.protobuf.Duration;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.StatusRuntimeException;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.TimeUnit;
import spillway.v1.ReceiveRequest;
import spillway.v1.SendRequest;
import spillway.v1.SettleRequest;
import spillway.v1.SimpleServiceGrpc;
import spillway.v1.SimpleServiceGrpc.SimpleServiceBlockingStub;

/** Sends three events, and handles events until none has come for a second. */
public class Main {
  static void consume(SimpleServiceBlockingStub client) throws InterruptedException {
    var request = ReceiveRequest.newBuilder()
        .setDestination("example-java").setWorker("worker-1").setWait(Duration.newBuilder().setSeconds(1)).build();
    while (true) {
      try {
        var messages = client.withDeadlineAfter(1, TimeUnit.MINUTES).receive(request).getMessagesList();
        if (messages.isEmpty()) return; // a service would go on
        for (var one : messages) {
          System.out.printf("%s/%s: %s%n", one.getTenant(), one.getKey(), one.getMessage().getPayload().toStringUtf8());
          client.withDeadlineAfter(1, TimeUnit.MINUTES).settle(SettleRequest.newBuilder().addHandles(one.getHandle()).build());
        }
      } catch (StatusRuntimeException error) {
        System.err.println(error); // what was not settled comes again
        Thread.sleep(1000);
      }
    }
  }

  public static void main(String[] arguments) throws InterruptedException {
    var channel = Grpc.newChannelBuilder(arguments[0], InsecureChannelCredentials.create()).build();
    var client = SimpleServiceGrpc.newBlockingStub(channel);
    var request = SendRequest.newBuilder();
    for (var text : List.of("created", "paid", "shipped")) {
      request.addRecordsBuilder().setDestination("example-java").setTenant("acme").setKey("order-1")
          .setDedupId(UUID.randomUUID().toString()).getMessageBuilder().setPayload(ByteString.copyFromUtf8(text));
    }
    client.send(request.build());
    consume(client);
    channel.shutdown().awaitTermination(5, TimeUnit.SECONDS);
  }
}
