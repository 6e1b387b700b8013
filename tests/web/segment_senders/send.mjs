// Sends an event of each type with Segment's library, and prints its errors. Arguments: host, write key.
import { Analytics } from "@segment/analytics-node";

const [host, writeKey] = process.argv.slice(2);
const analytics = new Analytics({ host, writeKey });
analytics.on("error", (error) => console.log(String(error.reason)));

analytics.track({ userId: "u1", event: "Order Completed", properties: { total: 30, cut: "😀"[0] } });
analytics.identify({ userId: "u1", traits: { plan: "free" } });
analytics.page({ userId: "u1", name: "Home" });
analytics.screen({ userId: "u1", name: "Home" });
analytics.group({ userId: "u1", groupId: "g1" });
analytics.alias({ userId: "u1", previousId: "before" });
await analytics.closeAndFlush();
