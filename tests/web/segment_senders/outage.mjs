// Does what outage.py does. Arguments: package, settings as JSON, host, write key, count.
import { once } from "node:events";

const [library, settings, host, writeKey, count] = process.argv.slice(2);
const { Analytics } = await import(library);
const analytics = new Analytics({ host, writeKey, ...JSON.parse(settings) });
analytics.on("error", (error) => console.log(String(error.reason)));

console.log("ready");
await once(process.stdin, "data");
const track = (number) => new Promise((done) => analytics.track({ userId: "ada", event: "Step", properties: { number } }, done));
await Promise.all(Array.from({ length: Number(count) }, (_, number) => track(number)));
