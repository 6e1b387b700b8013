// Sends three events, and handles events until none has come for a second.
import { randomUUID } from "node:crypto";
import { setTimeout } from "node:timers/promises";
import { createClient } from "@connectrpc/connect";
import { createGrpcTransport } from "@connectrpc/connect-node";
import { SimpleService } from "./spillway/v1/simple_service_pb.js";

const client = createClient(SimpleService, createGrpcTransport({ baseUrl: `http://${process.argv[2]}`, defaultTimeoutMs: 60_000 }));
const destination = "example-typescript";

await client.send({
  records: ["created", "paid", "shipped"].map((text) => ({
    destination, tenant: "acme", key: "order-1", dedupId: randomUUID(), message: { payload: Buffer.from(text) },
  })),
});

for (;;) {
  try {
    const { messages } = await client.receive({ destination, worker: "worker-1", wait: { seconds: 1n } });
    if (messages.length === 0) break; // a service would go on
    for (const one of messages) {
      console.log(`${one.tenant}/${one.key}: ${new TextDecoder().decode(one.message?.payload)}`);
      await client.settle({ handles: [one.handle] });
    }
  } catch (error) {
    console.error(String(error)); // what was not settled comes again
    await setTimeout(1000);
  }
}
