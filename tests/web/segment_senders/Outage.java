// Does what outage.py does. Arguments: host, write key, count.
import com.segment.analytics.Analytics;
import com.segment.analytics.Callback;
import com.segment.analytics.messages.Message;
import com.segment.analytics.messages.TrackMessage;

void main(String[] arguments) throws Exception {
  int count = Integer.parseInt(arguments[2]);
  var pending = new CountDownLatch(count);
  var analytics = Analytics.builder(arguments[1]).endpoint(arguments[0]).callback(new Callback() {
    public void success(Message message) {
      pending.countDown();
    }

    public void failure(Message message, Throwable error) {
      IO.println(error);
      pending.countDown();
    }
  }).build();

  IO.println("ready");
  System.in.read();
  for (int number = 0; number < count; number++) {
    analytics.enqueue(TrackMessage.builder("Step").userId("ada").properties(Map.of("number", number)));
  }
  pending.await();
  System.exit(0);
}
