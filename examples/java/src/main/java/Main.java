// Sends three events, and handles events until none has come for a second.
import com.google.protobuf.ByteString;
import com.google.protobuf.Duration;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.StatusRuntimeException;
import spillway.v1.SendRequest;
import spillway.v1.SettleAndReceiveRequest;
import spillway.v1.SimpleServiceGrpc;
import spillway.v1.SimpleServiceGrpc.SimpleServiceBlockingStub;

void consume(SimpleServiceBlockingStub client) throws InterruptedException {
  var request = SettleAndReceiveRequest.newBuilder();
  request.getReceiveBuilder().setDestination("example-java").setMessagesMax(10).setWait(Duration.newBuilder().setSeconds(1));
  while (true) {
    try {
      var got = client.withDeadlineAfter(1, TimeUnit.MINUTES).settleAndReceive(request.build());
      for (var refused : got.getErrorsList()) System.err.println(refused.getDescription());
      if (got.getMessagesCount() == 0) return; // a service would go on
      request.clearSettle();
      for (var one : got.getMessagesList()) {
        System.out.printf("%s/%s: %s%n", one.getTenant(), one.getKey(), one.getMessage().getPayload().toStringUtf8());
        request.addSettleBuilder().addHandles(one.getHandle());
      }
    } catch (StatusRuntimeException error) {
      System.err.println(error); // the same request may be repeated
      Thread.sleep(1000);
    }
  }
}

void main(String[] arguments) throws InterruptedException {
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
